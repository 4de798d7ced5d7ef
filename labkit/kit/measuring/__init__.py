"""The steps of a measurement: provide the servers, create the run, prepare the load, and execute its rounds."""
