# A sample of promotion-crash for data/sample: every set-up.
causes: deleted,mounted,immutable,sticky,unwritable,foreign
