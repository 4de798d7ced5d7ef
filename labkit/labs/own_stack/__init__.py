"""The jobs of the labs on a Compose project, and lab 4's checks and report. Start reading at homework_job.py."""
