"""A job with cheats in one process, on the product's own rules, screen, sampling and audit."""
