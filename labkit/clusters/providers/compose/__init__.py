"""The provider behind `labkit.compose`: the PostgreSQL cluster of the user's own Compose project.

labkit may kill, stop, start, freeze and limit the project's containers, but never deletes them or their data. The
provider creates no clusters, so `labkit.up` and the experiments do not offer it.
"""
