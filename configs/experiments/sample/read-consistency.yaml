# A sample of read-consistency for data/sample: every policy, in normal operation and while a query holds up replay.
scenarios: steady,replay-held
rounds: 4
block_s: 2
