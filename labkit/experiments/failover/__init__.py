from labkit import renamed

renamed.names(__name__)
