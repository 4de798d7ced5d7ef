"""repmgr: a repmgrd at every node watches the primary, and has repmgr promote or follow. Its tables are replicated."""
