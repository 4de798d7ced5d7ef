"""Building blocks and renderers for the summary of a run, which is an `Answer` object.

Wording, number formats and warnings that several experiments share belong here. Each experiment assembles its own
Answer in its `summary.py`.

    formatting               numbers and confidence intervals as text
    paired_changes           changes between two arms, and the conclusion that their confidence intervals support
    read_load_summary        the parts that the summaries of all read loads share
    read_sentences           sentences on a move of reads to the replicas, for the main report and the labs
    caveats                  warnings about a measurement
    stale_replicas           warnings about replicas that served stale reads
    missing_metrics          the warning about nodes without resource metrics
    run_comparison           the summary of `labkit compare`
    explain_diagnosis        why a statement is slower on a replica, from EXPLAIN
    client_bound_throughput  throughput changes in imported runs that only reflect the offered load
    plain_text, html         renderers for terminals, reports and notebooks
"""
