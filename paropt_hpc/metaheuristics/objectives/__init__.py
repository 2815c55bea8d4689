"""What is minimised: functions, compiled functions and programs."""
