"""Helpers for every package: errors, settings, versions, amounts, files, memory, child processes, text and logs."""
