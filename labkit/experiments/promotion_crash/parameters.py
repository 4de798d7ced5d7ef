"""Parameters of promotion-crash."""

from __future__ import annotations

from collections.abc import Mapping
from typing import get_args

from labkit.clusters.powers import Damageable
from labkit.experiments.declared import Experiment
from labkit.experiments.parameters import param
from labkit.experiments.server_parameters import OnServers
from labkit.experiments.values import Several
from labkit.results.schema import AttemptBlock, Cause

CAUSES: tuple[Cause, ...] = get_args(Cause)


class PromotionCrash(OnServers):
    """Run pg_promote() in every set-up that makes it crash, and in two similar ones that do not."""

    experiment = "promotion-crash"

    cluster: str = param("crash", "name of the cluster that is recreated for every set-up")
    causes: Several[Cause] = param(",".join(CAUSES), "which set-ups to try")

    def needs(self) -> Mapping[type, str]:
        return {Damageable: "causes: damage to a data directory"}


EXPERIMENT = Experiment(
    PromotionCrash,
    question="Why does pg_promote() say that another server process crashed?",
    notebook="13_the_promotion_that_crashed.ipynb",
    duration="ten seconds",
    key_parameters=("causes",),
    blocks=AttemptBlock,
)
