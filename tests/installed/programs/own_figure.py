# pyright: reportUnknownMemberType=false
# The types of seaborn's own arguments are not complete.
import seaborn as sns

import labkit

axes = sns.lineplot(labkit.open_run("latest").per_second(), x="second", y="p99_ms", hue="arm")
assert axes.has_data()
