"""Code that tests run in other processes. It does not import pytest."""
