"""Violation reports and rulings. Start at `reporter.Reporter.accuse`.

| module | what it does |
|---|---|
| `faults` | has what the verifier holds against a worker |
| `qualifying` | stores each worker's qualifying step, which a report needs |
| `reporter` | publishes a finding, and for a failed audit the evidence and a signed violation report |
| `held_reports` | with `--audit all`, keeps a report on the disk until its account is paid |
| `judging` | replays the evidence of another verifier's report, and rules on the report; Court.sol then slashes |
"""
