"""The playground for those who watch it: in a browser, or in a notebook's cell. The stage is in course/playground/."""
