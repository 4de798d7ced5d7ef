"""Print the time that each test file took, from the JUnit reports in a folder: `python sum_durations.py FOLDER`.

A test's time includes the fixtures that it was the first to need. Workers overlap, so the sum exceeds the elapsed time.
"""

import sys
from collections import Counter, defaultdict
from pathlib import Path
from xml.etree import ElementTree


def print_sums_by_file(folder: Path) -> None:
    seconds: defaultdict[str, float] = defaultdict(float)
    tests: Counter[str] = Counter()
    for report in folder.glob("*.xml"):
        for case in ElementTree.parse(report).iter("testcase"):
            file = case.get("file", "(no file)")
            seconds[file] += float(case.get("time", 0))
            tests[file] += 1
    print(f"{'seconds':>8} {'tests':>6}  file")
    for file in sorted(seconds, key=seconds.__getitem__, reverse=True):
        print(f"{seconds[file]:8.1f} {tests[file]:6}  {file}")
    print(f"{sum(seconds.values()):8.1f} {tests.total():6}  in all; {folder} has each test's duration")


if __name__ == "__main__":
    print_sums_by_file(Path(sys.argv[1]))
