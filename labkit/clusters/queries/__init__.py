"""Running SQL on a node: `Node.sql` and `Node.insert`, their connections, and the safeguards for users' tables."""
