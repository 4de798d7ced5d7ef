"""Exclusive use of a cluster by one process, and the cluster's teardown if that process is killed.

These lock and marker files are stored next to a provider's clusters, for each NAME:

    .NAME.experiment.lock   held by the experiment that uses the servers, or by a command that stops or deletes them
    .NAME.run               holds the ID of the experiment run that is responsible for stopping the servers
    .NAME.guard.lock        held by the guard, a helper process that stops the servers if that run is killed
    .NAME.unfinished        holds the latest run's ID until that run succeeds; meanwhile the servers may be in any state
    .NAME.own               exists if only experiments have created and used the cluster, so labkit may recreate it
    .NAME.lab.lock          held by the lab notebook that uses the cluster, from its first cell to its last
    .NAME.lab               exists if a lab has created the cluster, so the next lab may delete it
    .NAME.kept              holds the ID of the guard that stops or deletes a lab's cluster when its kernel ends
    .NAME.load.lock         shared by the loads on a kept cluster, which neither that guard nor the next lab may delete
    .NAME.claimed           exists if `labkit up` has claimed a lab's cluster, so the next lab may not delete it
    .NAME.containers        holds the IDs of the containers of lab 4's example, which that guard may delete

A temporary cluster is named after its run. That name is never reused, so these files are deleted with the cluster.
"""
