# A sample of durability-matrix for data/sample: every mode and level, with five trials of each of two faults. About 20 minutes.
kills: 5
