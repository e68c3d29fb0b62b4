"""The verifier: it replays the optimizer, screens and audits the updates, and signs the round records."""
