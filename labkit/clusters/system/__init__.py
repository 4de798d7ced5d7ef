"""What providers, managers and balancers need of this machine: programs, processes, accounts, ports, memory."""
