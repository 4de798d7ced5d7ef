"""With this folder on PYTHONPATH, every reading of the machine fails, also in load generators and notebook kernels."""

import sys

import psutil

FUNCTIONS = "virtual_memory swap_memory cpu_times cpu_count getloadavg net_io_counters net_if_addrs disk_usage"
FILES = ("/proc/loadavg", "/proc/cpuinfo", "/proc/self/cgroup", "/proc/self/mountinfo", "/proc/thread-self/")
FOLDERS = ("/proc/sys/", "/sys/")


class InjectedFailure(RuntimeError):
    pass


def fail(*_, **__):
    raise InjectedFailure("the system call failed")


def fail_to_open(event, arguments):
    if event == "open" and str(arguments[0]).startswith((*FILES, *FOLDERS)):
        if sys._getframe(1).f_globals["__name__"].startswith("pandas."):  # It reads the CPU quota for its own threads.
            raise OSError("the system call failed")
        fail()


for name in FUNCTIONS.split():
    setattr(psutil, name, fail)
sys.addaudithook(fail_to_open)
