"""The measuring-honestly experiment: common ways in which a load test misleads.

It demonstrates coordinated omission, cold starts, averaged percentiles and false positives from noise, and checks
Little's law.
"""
