"""The logic of the commands that run and inspect workers and verifiers.

`sentinel join` uses `classes` to test the machine, `consent` to describe the risks, and `roles` or `systemd` to run the
program. `control` serves `sentinel pause`, and `status` serves `sentinel status`.
"""
