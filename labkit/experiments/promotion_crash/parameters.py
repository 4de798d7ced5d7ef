"""Parameters of promotion-crash."""

from collections.abc import Mapping
from typing import get_args

from labkit.clusters.capabilities import SupportsFileDamage
from labkit.experiments.experiment_declaration import Experiment
from labkit.kit.parameters.base import param
from labkit.kit.parameters.parameter_types import OneOrMore
from labkit.kit.parameters.server_parameters import ServerParameters
from labkit.results.schema import PromotionAttemptBlock, TamperingCause

CAUSES: tuple[TamperingCause, ...] = get_args(TamperingCause)


class PromotionCrash(ServerParameters):
    """Run pg_promote() with standby.signal in each state that crashes the server, and in two states that do not."""

    experiment = "promotion-crash"

    cluster: str = param("crash", "name of the cluster that is recreated for every set-up", shapes_load=False)
    causes: OneOrMore[TamperingCause] = param(
        ",".join(CAUSES), "ways to prevent PostgreSQL from deleting standby.signal", shapes_load=False
    )

    def required_capabilities(self) -> Mapping[type, str]:
        return {SupportsFileDamage: "causes: damage to a data directory"}


EXPERIMENT = Experiment(
    PromotionCrash,
    question="Why does pg_promote() say that another server process crashed?",
    notebook="13_the_promotion_that_crashed.ipynb",
    duration="ten seconds",
    key_parameters=("causes",),
    blocks=PromotionAttemptBlock,
)
