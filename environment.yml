# The same set for conda users: python and pip from conda, everything else as pyproject.toml and constraints.txt say.
#   conda env create -f environment.yml && conda activate labkit
name: labkit
channels:
  - conda-forge
  - nodefaults
dependencies:
  - python >=3.15,<3.16 # the version that CI tests
  - pip
  - pip:
      - --constraint constraints.txt
      - --editable .
