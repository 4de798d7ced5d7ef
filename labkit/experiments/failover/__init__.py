from labkit._internal import deprecation

deprecation.names(__name__)
