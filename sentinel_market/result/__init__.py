"""What a submitter gets: the history of a job, a folder with the model and its receipt, and their checks."""
