"""`labkit.audit(run, on=node)`, with the functions of the module that had this name in earlier releases."""

from labkit import renamed

renamed.names(__name__)
renamed.also_a_function(__name__, "labkit.experiments.kit.row_audit")
