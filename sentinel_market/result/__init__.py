"""What a job leaves behind: its checkpoint, the model's folder with a receipt, and the answers of that model."""
