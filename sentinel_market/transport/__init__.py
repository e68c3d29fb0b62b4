"""How the parties of a job talk to the coordinator: blobs by digest, and one ordered feed of signed messages."""
