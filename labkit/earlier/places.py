"""Where the modules and names of earlier releases are today, without the `labkit.` before each."""

MODULES = {
    "audit": "checkers.audit",
    "bootstrap": "analysis.statistics.intervals",
    "catalogue": "experiments.catalogue analysis.report.findings",
    "checkers.outage": "checkers.acknowledged",
    "checkers.split_brain": "checkers.acknowledged",
    "cluster": "lab.cluster.node lab.cluster.cluster lab.cluster.waiting",
    "compare": "analysis.statistics.compare",
    "config": "config.load config.reading config.failover config.parameters config.shared",
    "config.failover": (
        "experiments.failover.parameters experiments.durability_matrix.parameters "
        "experiments.promotion_crash.parameters experiments.quorum_commit.parameters lab.failover.fault replication"
    ),
    "config.load": (
        "experiments.max_throughput.parameters experiments.concurrency_sweep.parameters "
        "experiments.measuring_honestly.parameters"
    ),
    "config.parameters": "experiments.parameters",
    "config.reading": (
        "experiments.read_scaling.parameters experiments.cpu_budget.parameters "
        "experiments.streaming_replication.parameters"
    ),
    "config.shared": "experiments.load_parameters experiments.server_parameters lab.providers lab.dataset.locales",
    "dataset": "lab.dataset",
    "doctor": "lab.doctor",
    "environment": "lab.environment",
    "experiments.blocks": "lab.load.blocks",
    "experiments.budgets": "experiments.cpu_budget.drive",
    "experiments.crashes": "experiments.promotion_crash.drive",
    "experiments.drill": "experiments.failover.drill",
    "experiments.load": (
        "experiments.max_throughput.drive experiments.concurrency_sweep.drive experiments.measuring_honestly.drive"
    ),
    "experiments.managed_failover.cells": "experiments.managed_failover.findings analysis.frames.managed",
    "experiments.managed_failover.observing": "experiments.managed_failover.trial",
    "experiments.quorum": "experiments.quorum_commit.drive",
    "experiments.running": (
        "experiments.run_setup experiments.run_sampling experiments.read_load experiments.room lab.reservation"
    ),
    "experiments.streaming": "experiments.streaming_replication.drive",
    "failover": "lab.failover",
    "failover.promotion": "lab.cluster.promotion experiments.promotion_crash.attempt lab.failover.survivors",
    "failover.rejoining": "lab.failover.rejoining lab.failover.ghosts",
    "failover.remains": "lab.failover.offline_state",
    "failover.steps": "lab.failover.steps lab.failover.policy",
    "failover.telling": "experiments.failover.step_summary run.schema",
    "failover.trials": "experiments.failover.trial run.steps",
    "faults": "lab.failover.faults lab.failover.fault",
    "findings": "analysis.report",
    "findings.conclusions": "experiments.read_scaling.findings analysis.report.sentences analysis.words",
    "findings.conclusions_load": "analysis.statistics.intervals",
    "findings.crash": "experiments.promotion_crash.findings",
    "findings.durability": "experiments.durability_matrix.findings",
    "findings.quorum": "experiments.quorum_commit.findings",
    "findings.recovery": "experiments.failover.findings",
    "findings.replication": "experiments.streaming_replication.findings experiments.streaming_replication.figures",
    "findings.speedup": "experiments.cpu_budget.findings experiments.cpu_budget.figures",
    "findings.tables": "analysis.report.tables analysis.words",
    "findings.tables_load": "analysis.report.tables",
    "frames": "analysis.frames",
    "frames.diagnosis": "analysis.frames.diagnosis analysis.frames",
    "frames.honesty": "experiments.measuring_honestly.findings",
    "frames.kept": "analysis.frames.per_run_cache",
    "frames.requests": "analysis.frames.requests analysis.frames.recorded",
    "frames.trials": "experiments.concurrency_sweep.findings analysis.frames.diagnosis",
    "interchange": "analysis.export",
    "ledger": "run.ledger run.schema",
    "live": "lab.load.live_view",
    "load": "lab.load",
    "load.connections": "lab.load.connections lab.load.postgres",
    "load.intents": "lab.load.ledger_entries",
    "load.records": "lab.load.records run.schema",
    "load.spec": "lab.load.spec lab.load.targets",
    "outage": "checkers.acknowledged",
    "plots": "analysis.plots",
    "plots.load": "analysis.plots.style",
    "plots.recovery": (
        "experiments.failover.figures experiments.durability_matrix.figures experiments.quorum_commit.figures"
    ),
    "plots.style": "analysis.plots.style analysis.words",
    "postgres": "lab.cluster.sql lab.cluster.promotion lsn",
    "project": "paths",
    "providers": "lab.providers",
    "providers.account": "lab.system.account",
    "providers.attach": "lab.providers.attach.provider",
    "providers.base": "lab.cluster.powers lab.providers.provisioning",
    "providers.binaries": "lab.system.binaries",
    "providers.checks": "lab.providers.checks lab.system.local_ports",
    "providers.compose": "lab.providers.docker.provider",
    "providers.compose_cli": "lab.providers.docker.compose_cli",
    "providers.connection_strings": "lab.providers.attach.connection_strings",
    "providers.container": "lab.providers.docker.container",
    "providers.creation": "lab.providers.embedded.creation lab.system.owned_files",
    "providers.embedded": "lab.providers.embedded.provider",
    "providers.engine": "lab.providers.docker.engine",
    "providers.limits": "lab.providers.docker.limits",
    "providers.passwords": "lab.providers.docker.passwords",
    "providers.processes": "lab.system.processes",
    "providers.server": "lab.providers.embedded.server lab.system.conf_files",
    "providers.state": "lab.providers.embedded.state files",
    "providers.stats": "lab.providers.docker.stats",
    "providers.usage": "lab.providers.embedded.usage",
    "sampling": "lab.sampling",
    "store": "run.store run.schema run.parts",
    "synchronous": "replication lab.cluster.synchronize",
    "usl": "analysis.statistics.usl",
    "workloads": (
        "lab.workloads lab.workloads.base lab.workloads.get_user lab.workloads.append_rows lab.workloads.search_users"
    ),
}
"""Earlier module -> the modules in which its names are, in the order in which they are asked. A module of a package
that is listed and that is not itself listed has kept its name in the package of today."""

NAMES = {
    "analysis.frames.Block": "analysis.frames.recorded.MeasuredBlock",
    "analysis.statistics.compare.Block": "analysis.frames.recorded.MeasuredBlock",
    "analysis.frames.bottleneck": "analysis.statistics.bottleneck.bottleneck",
    "analysis.frames.spoiled": "analysis.frames.validity_problems",
    "analysis.plots.durability": "experiments.durability_matrix.figures.durability",
    "analysis.plots.outage": "experiments.failover.figures.outage",
    "analysis.plots.quorum": "experiments.quorum_commit.figures.quorum",
    "analysis.statistics.compare.same_experiment": "analysis.statistics.compare.comparable",
    "audit.ledger_of": "run.ledger.written",
    "audit.upper_bound": "earlier.functions.upper_bound",
    "checkers.outage.figures": "checkers.acknowledged.outage",
    "checkers.outage.longest": "checkers.acknowledged.longest_outage",
    "checkers.split_brain.find": "checkers.acknowledged.split_brain",
    "config.ARMS": "analysis.statistics.compare.ARMS",
    "config.as_list": "experiments.values.items",
    "config.failover.FAULTS": "earlier.functions.FAULTS",
    "config.failover.MODES": "earlier.functions.MODES",
    "config.failover.TRIAL_FAULTS": "lab.failover.fault.FAULTS",
    "config.parameters.as_list": "experiments.values.items",
    "config.reading.COMMIT_LEVELS": "replication.LEVELS",
    "config.shared.ARMS": "analysis.statistics.compare.ARMS",
    "config.shared.WORKLOADS": "earlier.functions.WORKLOADS",
    "dataset.SeedReport": "run.schema.record.Seeding",
    "dataset.seeding.SeedReport": "run.schema.record.Seeding",
    "experiments.failover.durability_matrix": "experiments.durability_matrix.drive.durability_matrix",
    "experiments.failover.run_failover": "experiments.failover.drive.run_failover",
    "experiments.read_scaling.arrivals_of": "experiments.read_scaling.drive.arrivals_of",
    "experiments.read_scaling.read_scaling": "experiments.read_scaling.drive.read_scaling",
    "failover.candidates.Survivor": "lab.failover.rules.SurveyedReplica",
    "failover.promotion.Attempt": "experiments.promotion_crash.attempt.SeenPromotion",
    "failover.rejoining.ghosts": "lab.failover.ghosts.find",
    "failover.survivors.check_lost": "lab.failover.failed_primary.check",
    "failover.telling.Step": "experiments.failover.step_summary.StepSummary",
    "faults.FAULTS": "earlier.functions.FAULTS",
    "faults.ISOLATE": "earlier.functions.ISOLATE",
    "faults.KILL": "earlier.functions.KILL",
    "faults.PAUSE": "earlier.functions.PAUSE",
    "faults.POSTMASTER": "earlier.functions.POSTMASTER",
    "faults.SWITCHOVER": "earlier.functions.SWITCHOVER",
    "findings.conclusions_load.honesty_sentences": "experiments.catalogue.verdicts",
    "findings.conclusions_load.lead_of_honesty": "experiments.catalogue.verdicts",
    "findings.conclusions_load.lead_of_search": "experiments.catalogue.verdicts",
    "findings.conclusions_load.lead_of_sweep": "experiments.catalogue.verdicts",
    "findings.conclusions_load.search": "experiments.catalogue.verdicts",
    "findings.conclusions_load.search_problems": "experiments.max_throughput.findings.validity",
    "findings.conclusions_load.sweep": "experiments.catalogue.verdicts",
    "findings.crash.outcomes": "experiments.promotion_crash.findings.table",
    "findings.durability.bound": "analysis.statistics.intervals.share_at_most",
    "findings.recovery.classes": "experiments.failover.findings.table",
    "findings.replication.staleness": "experiments.streaming_replication.findings.differences",
    "findings.replication.staleness_table": "experiments.streaming_replication.findings.table",
    "findings.tables.conditions": "earlier.functions.conditions",
    "findings.tables_load.averaged": "experiments.measuring_honestly.findings.averaged_table",
    "findings.tables_load.honestly": "experiments.measuring_honestly.findings.table",
    "findings.tables_load.scalability": "experiments.concurrency_sweep.findings.scalability_table",
    "findings.tables_load.search": "experiments.max_throughput.findings.table",
    "findings.tables_load.sweep": "experiments.concurrency_sweep.findings.table",
    "frames.requests.Block": "analysis.frames.recorded.MeasuredBlock",
    "frames.trials.found": "experiments.max_throughput.findings.headline",
    "frames.trials.generator_limited": "analysis.frames.single_blocks.generator_busy",
    "frames.trials.more_nodes": "earlier.functions.more_nodes",
    "frames.trials.scalability": "earlier.functions.scalability",
    "frames.trials.trials": "analysis.frames.blocks",
    "interchange.trials": "analysis.export.trials_csv",
    "lab.down": "lab.clusters.down",
    "lab.load.spec.LoadResult": "run.schema.LoadFigures",
    "lab.open_run": "run.store.open_run",
    "lab.runs": "run.store.runs",
    "lab.up": "lab.clusters.up",
    "load.route.Route": "lab.load.route.RouteFile",
    "load.shards.stop_file": "run.layout.stop",
    "load.spec.LoadResult": "run.schema.LoadFigures",
    "outage.figures": "checkers.acknowledged.outage",
    "plots.load.moments": "experiments.measuring_honestly.figures.moments",
    "plots.load.nodes": "experiments.concurrency_sweep.figures.nodes",
    "plots.load.search": "experiments.max_throughput.figures.search",
    "plots.load.self_comparisons": "experiments.measuring_honestly.figures.self_comparisons",
    "plots.load.sweep": "experiments.concurrency_sweep.figures.sweep",
    "store.part_name": "run.layout.of_block",
    "synchronous.Synchronous": "replication.Replication",
    "synchronous.parse_names": "earlier.functions.parse_names",
}
"""Earlier name -> today's, where it is not found by MODULES or was another one."""

_SENTENCES = "compared confounded difference generator_busy limits no_interval of_arms piled_up what_of"
_EXPERIMENTS = (
    "concurrency_sweep cpu_budget durability_matrix failover managed_failover max_throughput measuring_honestly "
    "promotion_crash quorum_commit read_consistency read_scaling routing service streaming_replication"
)
NAMES |= {
    f"experiments.{folder}.findings.{name}": "experiments.catalogue.verdicts"
    for folder in _EXPERIMENTS.split()
    for name in ("lead", "verdicts")
}
_BESIDE_THEM = "Run arm_in_prose capital count each interval percent"  # that module had imported them
NAMES |= {
    f"analysis.report.sentences.{name}": f"earlier.sentences.{name}" for name in f"{_SENTENCES} {_BESIDE_THEM}".split()
}

PUBLIC = {
    "labkit.analysis.frames": "labkit.frames",
    "labkit.analysis.plots": "labkit.plots",
    "labkit.analysis.report.sentences": "labkit.sentences",
    "labkit.analysis.report.tables": "labkit.tables",
    "labkit.analysis.statistics.compare": "labkit.compare",
}
"""What the front door calls some of today's modules."""
