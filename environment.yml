# The same set for conda users: python and pip from conda, everything else as pyproject.toml and constraints.txt say.
#   conda env create -f environment.yml && conda activate labkit
name: labkit
channels:
  - conda-forge
  - nodefaults
dependencies:
  - python >=3.11,<3.14 # the versions that CI tests
  - pip
  - pip:
      - --constraint constraints.txt
      - --editable .
