"""The kit: load tests on a cluster that the user holds. They run on the same code as the experiments' loads."""
