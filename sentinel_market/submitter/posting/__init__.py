"""The files that a submitter posts with a job. `Client.post` calls these modules.

`transfers` uploads the files, and fetches the checkpoint from which a job continues. `store` keeps local copies, in
case the coordinator loses the files. `tokenizer` packs the tokenizer that the backers of a pool get.
"""
