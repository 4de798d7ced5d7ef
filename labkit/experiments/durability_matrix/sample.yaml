# A sample of durability-matrix for data/sample: every mode and level, five kills of two kinds each. About 20 minutes.
kills: 5
