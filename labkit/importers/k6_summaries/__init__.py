"""The summary of a k6 test, as JSON or as printed text, and its comparison with a run of labkit."""
