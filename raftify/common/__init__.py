"""What all other folders use: settings, the ids of members, tasks, threads and files."""
