"""The playground: a cluster of its own that takes orders, is watched ten times a second, and may be broken."""
