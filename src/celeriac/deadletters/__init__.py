"""Publishing, recording and editing dead letters.

A worker publishes a failed task's message to the dead-letter queue (`LetterPublisher`). `DeadLetterRecorder` moves it
to the database, from which `control.deadletters` replays it. Each step removes the letter from its
source only after the destination has confirmed it, so a crash can repeat a step but cannot lose a letter.
"""

from celeriac.lazy_names import loaded_names
lazy from celeriac.deadletters.call import (
    DecodedCall,
    StoredCall,
    UnreadableTaskCall,
    decode_call,
    load_letter_call,
)
lazy from celeriac.deadletters.edit import (
    CallEdit,
    edit_letter_call,
    load_call_or_empty,
    parse_moves,
    parse_path_value_pairs,
)
lazy from celeriac.deadletters.letter import letter_from_message
lazy from celeriac.deadletters.lost_parts import LostChordMonitor
lazy from celeriac.deadletters.publisher import LetterPublisher
lazy from celeriac.deadletters.recorder import DeadLetterRecorder
lazy from celeriac.records import Letter

__dir__ = loaded_names(globals())

__all__ = [
    "CallEdit",
    "DeadLetterRecorder",
    "DecodedCall",
    "Letter",
    "LetterPublisher",
    "LostChordMonitor",
    "StoredCall",
    "UnreadableTaskCall",
    "decode_call",
    "edit_letter_call",
    "letter_from_message",
    "load_call_or_empty",
    "load_letter_call",
    "parse_moves",
    "parse_path_value_pairs",
]
