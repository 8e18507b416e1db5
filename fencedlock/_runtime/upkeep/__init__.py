"""What a client does by itself: renewing, closing, forking and exiting. It knows no driver."""
