# Four trials in less than a minute: quorum and asynchronous replication, each with two ways to lose the primary.
#   labkit run durability-matrix -f configs/experiments/quick/durability-matrix.yaml
modes: async,ANY 1
levels: "on"
faults: kill,kill-all-behind
kills: 1
