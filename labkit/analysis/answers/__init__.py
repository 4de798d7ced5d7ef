"""What experiments make their Answer of, and how it is shown.

digits    numbers as people read them
changes   rows of paired rounds, and what their ranges show
loads     what the answers of all read loads share
doubts    what casts doubt on runs of any kind
two_runs  the answer of a comparison of runs
explained why a statement takes longer on a replica
text      an answer in a terminal
html      an answer on a page and in a notebook

For imports, offered_rates tells whether a change in throughput only shows what was sent.
"""
