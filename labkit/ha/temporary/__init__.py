"""A cluster for the tests of an application: made for one with-block, damaged at will, and gone afterwards."""
