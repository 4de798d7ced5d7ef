"""Scripts that a neighbour hands over."""

from fixtures.os_users import User


def test_endless_files_and_crafted_names_are_refused_before_anything_starts(student: User, neighbour: User) -> None:
    red = "red\x1b[31m.sql"
    made = neighbour.run("/bin/sh", "-c", 'ln -s /dev/zero zero.sql && mkfifo pipe.sql && echo "SELECT 1" > "$0"', red)
    assert made.returncode == 0, made.stderr
    workload = ",".join(str(neighbour.home / name) for name in ("zero.sql", "pipe.sql", red))
    done = student.labkit("run", "read-scaling", "-p", f"workload={workload}")
    assert done.returncode == 2
    for reason in ("16 MiB", "a pipe", "control character"):
        assert reason in done.stderr
    assert "\x1b" not in done.stdout + done.stderr
    assert not (student.data / "runs").exists()
