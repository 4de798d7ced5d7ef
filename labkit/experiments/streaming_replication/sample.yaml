# A sample of streaming-replication for data/sample, at its defaults but for the slot, which is lost sooner.
slot_keep_mb: 32
