"""Shows the data of a `State` class without the class. It is imported on use, which takes long."""
