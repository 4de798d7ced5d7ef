"""The docker provider, which runs each server in a container of docker-compose.yaml.

Docker Compose creates and removes the containers. Every other operation uses the Docker Engine API.
"""
