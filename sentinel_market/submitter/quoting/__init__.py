"""Turns a model, data and options into a quote: a job file, its terms, and estimates of time and price.

Start with `quote.make_quote`, which goes through these steps:

1. `data` tokenizes the examples.
2. `planner` chooses the compute class, the stages and the machines, among those that are listed (`bids`) or for this
   one (`local`). For each candidate, `hyperparameters` fills in the job file.
3. `pricing` sets the prices, the fees, the stake and the deadline.
4. `summary` writes the text that the submitter reads.
"""
