"""Publishing, recording, editing and replaying dead letters.

A worker publishes a failed task's message to the dead-letter queue (`LetterPublisher`). `DeadLetterRecorder` moves it
to the database, and `DeadLetterReplayer` publishes it to a task queue again. Each step removes the letter from its
source only after the destination has confirmed it, so a crash can repeat a step but cannot lose a letter.
"""

from typing import TYPE_CHECKING

from celeriac.system.exports import lazy_exports

if TYPE_CHECKING:
    from celeriac.deadletters.call import (
        DecodedCall,
        StoredCall,
        UnreadableTaskCall,
        decode_call,
        load_letter_call,
    )
    from celeriac.deadletters.edit import (
        CallEdit,
        edit_letter_call,
        load_call_or_empty,
        parse_moves,
        parse_path_value_pairs,
    )
    from celeriac.deadletters.letter import letter_from_message
    from celeriac.deadletters.lost_parts import LostChordMonitor
    from celeriac.deadletters.publisher import LetterPublisher
    from celeriac.deadletters.recorder import DeadLetterRecorder
    from celeriac.deadletters.replay import (
        DeadLetterReplayer,
        ReplayResult,
        already_resolved_error,
        get_letter_or_raise,
    )
    from celeriac.records import Letter

__all__ = [
    "CallEdit",
    "DeadLetterRecorder",
    "DeadLetterReplayer",
    "DecodedCall",
    "Letter",
    "LetterPublisher",
    "LostChordMonitor",
    "ReplayResult",
    "StoredCall",
    "UnreadableTaskCall",
    "already_resolved_error",
    "decode_call",
    "edit_letter_call",
    "get_letter_or_raise",
    "letter_from_message",
    "load_call_or_empty",
    "load_letter_call",
    "parse_moves",
    "parse_path_value_pairs",
]

__getattr__ = lazy_exports(
    __name__,
    "celeriac.records",
    ".letter",
    ".publisher",
    ".call",
    ".edit",
    ".lost_parts",
    ".recorder",
    ".replay",
)
