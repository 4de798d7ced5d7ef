"""What all lessons share: their parameters, the guesses, the picture, the answers, and what opens on request."""
