# One set-up that crashes and one that does not, in less than a minute.
#   labkit run promotion-crash -f configs/experiments/quick/promotion-crash.yaml
causes: deleted,unwritable
