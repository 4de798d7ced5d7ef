"""Tables that map the modules and names of earlier releases to today's, all without the prefix `labkit.`."""

from pathlib import Path

MODULES = {
    "audit": "results.checkers.audit",
    "bootstrap": "analysis.statistics.intervals",
    "catalogue": "experiments.catalogue analysis.report.run_summary",
    "checkers.outage": "results.checkers.outages",
    "checkers.split_brain": "results.checkers.outages",
    "cluster": "clusters.node clusters.cluster clusters.waiting",
    "compare": "analysis.statistics.compare",
    "config": "config.load config.reading config.failover config.parameters config.shared",
    "config.failover": (
        "experiments.failover.parameters experiments.durability_matrix.parameters "
        "experiments.promotion_crash.parameters experiments.quorum_commit.parameters ha.failover.fault_spec "
        "_internal.sync_replication_setting"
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
    "config.shared": (
        "experiments.load_parameters experiments.server_parameters clusters.providers loadgen.dataset.rows"
    ),
    "dataset": "loadgen.dataset",
    "doctor": "cli.doctor",
    "environment": "clusters.host_info",
    "experiments.blocks": "loadgen.generator.block_runner",
    "experiments.budgets": "experiments.cpu_budget.runner",
    "experiments.crashes": "experiments.promotion_crash.runner",
    "experiments.drill": "experiments.failover.drill",
    "experiments.load": (
        "experiments.max_throughput.runner experiments.concurrency_sweep.runner experiments.measuring_honestly.runner"
    ),
    "experiments.managed_failover.cells": "experiments.managed_failover.findings analysis.frames.managed_trials",
    "experiments.managed_failover.observing": "experiments.managed_failover.trial",
    "experiments.quorum": "experiments.quorum_commit.runner",
    "experiments.running": (
        "experiments.run_setup experiments.metrics_sampling experiments.read_load experiments.capacity_checks "
        "clusters.reservation"
    ),
    "experiments.streaming": "experiments.streaming_replication.runner",
    "failover": "ha.failover",
    "failover.promotion": ("clusters.promotion experiments.promotion_crash.runner ha.failover.surviving_replicas"),
    "failover.rejoining": "ha.failover.rejoining ha.failover.unreplicated_rows",
    "failover.remains": "ha.failover.offline_state",
    "failover.steps": "ha.failover.steps ha.failover.policy",
    "failover.telling": "experiments.failover.step_summary results.schema",
    "failover.trials": "experiments.failover.trial results.failover_steps",
    "faults": "ha.failover.fault_injection ha.failover.fault_spec",
    "findings": "analysis.report",
    "findings.conclusions": ("experiments.read_scaling.findings analysis.report.sentences analysis.formatting"),
    "findings.conclusions_load": "analysis.statistics.intervals",
    "findings.crash": "experiments.promotion_crash.findings",
    "findings.durability": "experiments.durability_matrix.findings",
    "findings.quorum": "experiments.quorum_commit.findings",
    "findings.recovery": "experiments.failover.findings",
    "findings.replication": "experiments.streaming_replication.findings experiments.streaming_replication.figures",
    "findings.speedup": "experiments.cpu_budget.findings experiments.cpu_budget.figures",
    "findings.tables": "analysis.report.tables analysis.formatting",
    "findings.tables_load": "analysis.report.tables",
    "frames": "analysis.frames",
    "frames.diagnosis": "analysis.frames.utilisation_and_validity analysis.frames",
    "frames.honesty": "experiments.measuring_honestly.findings",
    "frames.kept": "analysis.frames.per_run_cache",
    "frames.requests": "analysis.frames.request_stats analysis.frames.measured_blocks",
    "frames.trials": "experiments.concurrency_sweep.findings analysis.frames.utilisation_and_validity",
    "interchange": "analysis.export",
    "lab": "ha.up_down",
    "ledger": "results.client_write_log results.schema",
    "live": "loadgen.generator.live_view",
    "load": "loadgen.generator",
    "load.connections": "loadgen.generator.connections loadgen.generator.postgres",
    "load.intents": "loadgen.generator.write_log_writer",
    "load.records": "loadgen.generator.records results.schema",
    "load.spec": "loadgen.generator.spec loadgen.generator.targets",
    "outage": "results.checkers.outages",
    "plots": "analysis.plots",
    "plots.load": "analysis.plots.style",
    "plots.recovery": (
        "experiments.failover.figures experiments.durability_matrix.figures experiments.quorum_commit.figures"
    ),
    "plots.style": "analysis.plots.style analysis.formatting",
    "postgres": "clusters.sql clusters.promotion _internal.lsn",
    "project": "_internal.paths",
    "providers": "clusters.providers",
    "providers.account": "clusters.system.server_account",
    "providers.attach": "clusters.providers.attach.provider",
    "providers.base": "clusters.capabilities clusters.providers.interface",
    "providers.binaries": "clusters.system.binaries",
    "providers.checks": "clusters.providers.startup_checks clusters.system.local_ports",
    "providers.compose": "clusters.providers.docker.provider",
    "providers.compose_cli": "clusters.providers.docker.compose_cli",
    "providers.connection_strings": "clusters.providers.attach.connection_strings",
    "providers.container": "clusters.providers.docker.container",
    "providers.creation": ("clusters.providers.embedded.creation clusters.system.server_account_files"),
    "providers.embedded": "clusters.providers.embedded.provider",
    "providers.engine": "clusters.providers.docker.engine",
    "providers.limits": "clusters.providers.docker.container_limits",
    "providers.passwords": "clusters.providers.docker.provider",
    "providers.processes": "clusters.system.processes",
    "providers.server": "clusters.providers.embedded.server clusters.system.conf_files",
    "providers.state": "clusters.providers.embedded.state _internal.files",
    "providers.stats": "clusters.providers.docker.stats",
    "providers.usage": "clusters.providers.embedded.resource_usage",
    "sampling": "metrics",
    "store": "results.store results.schema results.parquet",
    "synchronous": "_internal.sync_replication_setting clusters.sync_replication",
    "usl": "analysis.statistics.scalability_law",
    "workloads": (
        "loadgen.workloads loadgen.workloads.base loadgen.workloads.get_user loadgen.workloads.append_rows "
        "loadgen.workloads.search_users"
    ),
}
"""Old module -> the modules that are searched for its names, in order.

If a package is listed but one of its submodules is not, that submodule has kept its name within the new package.
"""

NAMES = {
    "analysis.frames.Block": "analysis.frames.measured_blocks.MeasuredBlock",
    "analysis.statistics.compare.Block": "analysis.frames.measured_blocks.MeasuredBlock",
    "analysis.frames.bottleneck": "analysis.statistics.bottleneck.bottleneck",
    "analysis.frames.spoiled": "analysis.frames.validity_problems",
    "analysis.plots.durability": "experiments.durability_matrix.figures.plot_durability",
    "analysis.plots.outage": "experiments.failover.figures.plot_outage",
    "analysis.plots.quorum": "experiments.quorum_commit.figures.plot_commit_costs",
    "analysis.statistics.compare.same_experiment": "analysis.statistics.compare.check_comparable",
    "audit.ledger_of": "results.client_write_log.read_writes",
    "audit.upper_bound": "_compat.functions.upper_bound",
    "checkers.outage.figures": "results.checkers.outages.compute_outage",
    "checkers.outage.longest": "results.checkers.outages.compute_longest_outage",
    "checkers.split_brain.find": "results.checkers.outages.detect_split_brain",
    "config.ARMS": "analysis.statistics.compare.ARMS",
    "config.as_list": "experiments.parameter_types.split_list",
    "config.failover.FAULTS": "_compat.functions.FAULTS",
    "config.failover.MODES": "_compat.functions.MODES",
    "config.failover.TRIAL_FAULTS": "ha.failover.fault_spec.FAULTS",
    "config.parameters.as_list": "experiments.parameter_types.split_list",
    "config.reading.COMMIT_LEVELS": "_internal.sync_replication_setting.LEVELS",
    "config.shared.ARMS": "analysis.statistics.compare.ARMS",
    "config.shared.WORKLOADS": "_compat.functions.WORKLOADS",
    "dataset.SeedReport": "results.schema.run_record.SeedingStats",
    "dataset.seeding.SeedReport": "results.schema.run_record.SeedingStats",
    "experiments.failover.durability_matrix": "experiments.durability_matrix.runner.durability_matrix",
    "experiments.failover.run_failover": "experiments.failover.runner.run_failover",
    "experiments.read_consistency.findings.anomalies": (
        "experiments.read_consistency.policy_stats.compute_anomaly_rates"
    ),
    "experiments.read_consistency.findings.blocks": "experiments.read_consistency.policy_stats.list_completed_blocks",
    "experiments.read_consistency.findings.costs": "experiments.read_consistency.policy_stats.compute_policy_costs",
    "experiments.read_consistency.findings.first_reads": (
        "experiments.read_consistency.policy_stats.stale_first_read_rates"
    ),
    "experiments.read_consistency.findings.witness": "experiments.read_consistency.anomaly_examples.find_worst_example",
    "experiments.read_scaling.arrivals_of": "experiments.offered_load.build_arrival_process",
    "experiments.read_scaling.read_scaling": "experiments.read_scaling.runner.read_scaling",
    "failover.candidates.Survivor": "ha.failover.rules.SurveyedReplica",
    "failover.promotion.Attempt": "experiments.promotion_crash.runner.PromotionResult",
    "failover.rejoining.ghosts": "ha.failover.unreplicated_rows.find_unreplicated_rows",
    "failover.survivors.check_lost": "ha.failover.old_primary.check_primary_has_failed",
    "failover.telling.Step": "experiments.failover.step_summary.StepSummary",
    "faults.FAULTS": "_compat.functions.FAULTS",
    "faults.ISOLATE": "_compat.functions.ISOLATE",
    "faults.KILL": "_compat.functions.KILL",
    "faults.PAUSE": "_compat.functions.PAUSE",
    "faults.POSTMASTER": "_compat.functions.POSTMASTER",
    "faults.SWITCHOVER": "_compat.functions.SWITCHOVER",
    "findings.conclusions_load.honesty_sentences": "experiments.catalogue.verdicts",
    "findings.conclusions_load.lead_of_honesty": "experiments.catalogue.verdicts",
    "findings.conclusions_load.lead_of_search": "experiments.catalogue.verdicts",
    "findings.conclusions_load.lead_of_sweep": "experiments.catalogue.verdicts",
    "findings.conclusions_load.search": "experiments.catalogue.verdicts",
    "findings.conclusions_load.search_problems": "experiments.max_throughput.findings.find_validity_problems",
    "findings.conclusions_load.sweep": "experiments.catalogue.verdicts",
    "findings.crash.outcomes": "experiments.promotion_crash.findings.tabulate_results",
    "findings.durability.bound": "analysis.statistics.intervals.proportion_upper_bound",
    "findings.recovery.classes": "experiments.failover.findings.tabulate_results",
    "findings.replication.staleness": "experiments.streaming_replication.findings.tabulate_differences",
    "findings.replication.staleness_table": "experiments.streaming_replication.findings.tabulate_results",
    "findings.tables.conditions": "_compat.functions.conditions",
    "findings.tables_load.averaged": "experiments.measuring_honestly.findings.tabulate_averaged_vs_true_p99",
    "findings.tables_load.honestly": "experiments.measuring_honestly.findings.tabulate_results",
    "findings.tables_load.scalability": "experiments.concurrency_sweep.findings.tabulate_usl_fits",
    "findings.tables_load.search": "experiments.max_throughput.findings.tabulate_results",
    "findings.tables_load.sweep": "experiments.concurrency_sweep.findings.tabulate_results",
    "frames.requests.Block": "analysis.frames.measured_blocks.MeasuredBlock",
    "frames.trials.found": "experiments.max_throughput.findings.tabulate_main_metrics",
    "frames.trials.generator_limited": "analysis.frames.block_stats.list_loads_with_busy_generator",
    "frames.trials.more_nodes": "_compat.functions.more_nodes",
    "frames.trials.scalability": "_compat.functions.scalability",
    "frames.trials.trials": "analysis.frames.blocks",
    "interchange.trials": "analysis.export.write_trials_csv",
    "lab.down": "ha.up_down.down",
    "lab.load.spec.LoadResult": "results.schema.LoadStats",
    "lab.open_run": "results.store.open_run",
    "lab.runs": "results.store.runs",
    "lab.up": "ha.up_down.up",
    "load.route.Route": "loadgen.generator.target_selection.RouteFileNodePicker",
    "load.shards.stop_file": "results.layout.make_stop_file_path",
    "load.spec.LoadResult": "results.schema.LoadStats",
    "outage.figures": "results.checkers.outages.compute_outage",
    "plots.load.moments": "experiments.measuring_honestly.figures.plot_latency_over_time",
    "plots.load.nodes": "experiments.concurrency_sweep.figures.plot_throughput_by_node_count",
    "plots.load.search": "experiments.max_throughput.figures.plot_rate_search",
    "plots.load.self_comparisons": "experiments.measuring_honestly.figures.plot_self_comparisons",
    "plots.load.sweep": "experiments.concurrency_sweep.figures.plot_concurrency_sweep",
    "store.part_name": "results.layout.block_prefix",
    "synchronous.Synchronous": "_internal.sync_replication_setting.SyncReplicationSetting",
    "synchronous.parse_names": "_compat.functions.parse_names",
}
"""Old name -> today's name, for names that were renamed, or that moved to a module which MODULES does not list."""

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
NAMES |= {f"analysis.report.sentences.{name}": f"_compat.sentences.{name}" for name in _SENTENCES.split()}

# Names that `labkit.sentences`, `labkit.tables` and `labkit.compare` used to import. Older programs may use them.
_IMPORTED = {
    "Run": "results.store.Run",
    "Words": "analysis.formatting.TextTable",
    "answer": "analysis.summaries.run_comparison.summarize_comparison",
    "arm_in_prose": "analysis.formatting.format_arm_with_article",
    "arm_words": "analysis.formatting.arm_label",
    "capital": "analysis.formatting.capitalize_first",
    "count": "_internal.number_formatting.format_quantity",
    "each": "analysis.frames.row_helpers.iter_rows",
    "instead": "analysis.formatting.build_placeholder_table",
    "interval": "analysis.formatting.format_percent_interval",
    "matching": "analysis.frames.row_helpers.filter_rows",
    "percent": "analysis.formatting.format_percent_one_decimal",
}
NAMES |= {
    f"analysis.report.{module}.{name}": today for module in ("sentences", "tables") for name, today in _IMPORTED.items()
}
NAMES |= {
    "analysis.report.tables.cores": "analysis.formatting.format_cores",
    "analysis.report.tables.get_paired_throughputs": "_compat.functions.get_paired_throughputs",
    "analysis.report.tables.gib": "_internal.number_formatting.format_gib",
    "analysis.report.tables.more_connections": "analysis.statistics.bottleneck.tabulate_larger_pool_effects",
    "analysis.report.tables.number": "_internal.number_formatting.format_measurement",
    "analysis.statistics.compare.cache_frame_per_run": "analysis.frames.per_run_cache.cache_frame_per_run",
    "analysis.statistics.compare.distribution": "analysis.frames.request_stats.compute_latency_distribution",
    "analysis.statistics.compare.figures": "analysis.frames.request_stats.compute_request_stats",
    "analysis.statistics.compare.groups": "analysis.frames.measured_blocks.group_blocks_by_workload_and_arm",
    "analysis.statistics.compare.labelled": "results.run_selection.open_labelled_runs",
    "analysis.statistics.compare.once_a_run": "analysis.frames.per_run_cache.cache_frame_per_run",
}

for _line in Path(__file__).with_name("moved.txt").read_text(encoding="utf-8").splitlines():
    if _line and not _line.startswith("#"):
        _kind, _old, _today = _line.split(maxsplit=2)
        {"module": MODULES, "name": NAMES}[_kind][_old] = _today

PUBLIC = {
    "labkit.analysis.frames": "labkit.frames",
    "labkit.analysis.plots": "labkit.plots",
    "labkit.analysis.report.sentences": "labkit.sentences",
    "labkit.analysis.report.tables": "labkit.tables",
    "labkit.analysis.statistics.compare": "labkit.compare",
}
"""Internal module -> the name under which `labkit` exports it."""
