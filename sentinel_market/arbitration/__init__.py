"""The arbitrator: it recomputes the evidence of each open case, and signs a ruling. Only a ruling takes stake."""
