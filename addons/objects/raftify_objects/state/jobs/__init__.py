"""What a program uses to declare and schedule jobs. `raftify_objects/jobs/` runs them.

scheduling.py  the jobs that a command schedules or cancels
effects.py     `effect`
periods.py     `Cron`, and the times of periodic commands
"""
