"""The operations that a cluster may refuse, because an HA manager or the user controls its servers."""

from enum import StrEnum


class Operation(StrEnum):
    """An operation on a cluster. Its value completes the sentence "the cluster cannot be …"."""

    FAILOVER = "failed over"
    SWITCHOVER = "switched over"
    REJOIN = "changed"
    CONFIGURE = "configured"
    SWITCH_WAL = "made to switch its WAL segment"
    DELAY = "delayed"
    PARTITION = "partitioned"
    HEAL = "healed"
