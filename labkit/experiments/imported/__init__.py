"""Anybody's measurements as a run. It is no experiment, as nothing is driven, but it is read like one."""
