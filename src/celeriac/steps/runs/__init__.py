"""One run of a resumable task, from taking over its journal until it ends, stops or is suspended."""
