"""The release of this package."""

VERSION = "0.5.0"
