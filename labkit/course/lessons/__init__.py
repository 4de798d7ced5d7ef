"""For each notebook, named as it is without its number: a module that sets `LESSON`, and the Markdown of what opens
on request."""
