"""`RaftServiceClient`, for programs that are not members."""
