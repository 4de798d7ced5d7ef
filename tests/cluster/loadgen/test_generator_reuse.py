"""An idle load generator is reused, unless it would differ from a new one."""

from labkit.loadgen.generator import generator_pool


def borrow_pool():
    with generator_pool.borrow_generators(1, None) as generators:
        return generators


def test_idle_generator_serves_the_next_pytest_test_but_no_other_working_directory(monkeypatch, tmp_path):
    first = borrow_pool()
    monkeypatch.setenv("PYTEST_CURRENT_TEST", "test_next (call)")
    assert borrow_pool() is first
    monkeypatch.chdir(tmp_path)
    assert borrow_pool() is not first
