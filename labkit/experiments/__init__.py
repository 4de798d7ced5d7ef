"""The experiments, one folder each, and the code that they share.

An experiment validates its parameters, runs on real servers and returns a recorded run. The modules directly in this
package hold the common parameter classes, the run lifecycle, the execution of read loads, and the public functions that
work on the runs of any experiment.
"""
