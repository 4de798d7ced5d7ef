"""`labkit hand-in`: an executed notebook as a Markdown or HTML document. Start reading at document.py."""
