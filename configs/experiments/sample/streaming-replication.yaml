# A sample of streaming-replication for data/sample, with the defaults except for a lower WAL limit for the slot.
slot_keep_mb: 32
