"""Tests that no client can make a full server exceed its memory bound. ../README.md describes them."""
