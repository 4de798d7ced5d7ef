"""Reading and parsing a server's log."""
