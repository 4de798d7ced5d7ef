"""The experiments, one folder each, and the code that they share.

An experiment validates its parameters, runs on real servers and returns a recorded run. The modules directly in this
package hold their catalogue, and the public functions that run them by name, or compare, check and collect their runs.
"""
