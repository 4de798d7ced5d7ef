# A sample of quorum-commit for data/sample, at its defaults.
rounds: 4
