"""Extra: the ready-made experiments, one folder each, and the code that they share.

An experiment validates its parameters, runs on real servers and returns a recorded run. The modules directly in this
package hold their catalogue, and `labkit.run`, which runs one by name.
"""
