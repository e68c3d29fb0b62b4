"""The job file and the settings of a machine."""
