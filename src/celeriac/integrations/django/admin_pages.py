"""Shared parts of the admin pages: read-only lists, a time filter, links and safe rendering of text."""

from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

from django.apps import apps
from django.contrib import admin
from django.contrib.admin import ListFilter
from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.utils import quote
from django.contrib.admin.views.main import ChangeList
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.urls import NoReverseMatch, reverse
from django.utils import timezone
from django.utils.html import format_html, format_html_join
from django.utils.safestring import mark_safe
from django.utils.timezone import localtime

from celeriac.errors import CeleriacError
from celeriac.integrations.django.permissions import privacy_rules_for_user
from celeriac.records import Letter
from celeriac.redaction import sanitize

#: The maximum length of a text block on a page.
_TEXT_CHARS_MAX = 64 * 1024
#: The length of an abbreviated id.
ID_CHARS = 8
#: The maximum lengths of a one-line text and of its tooltip.
_LINE_CHARS_MAX, _TITLE_CHARS_MAX = 200, 1000


def redact_and_escape_text(text: str) -> str:
    """Redact credentials, and escape control characters and characters that UTF-8 cannot encode."""
    return sanitize(text)


def render_preformatted(text: str) -> str:
    """Render preformatted text. Very long text is truncated, with a note of how much was omitted."""
    text = redact_and_escape_text(text)
    omitted_chars = len(text) - _TEXT_CHARS_MAX
    beginning = format_html('<pre class="celeriac-text" tabindex="0">{}</pre>', text[:_TEXT_CHARS_MAX])
    if omitted_chars <= 0:
        return str(beginning)
    return str(format_html("{}<p>… and {} characters more.</p>", beginning, f"{omitted_chars:,}"))


def render_arguments(text: str, *, can_reveal_more: bool) -> str:
    """Render arguments, with the link that reveals them if they are masked and the user may do that."""
    link = render_link("?reveal=true", "Reveal stored values") if can_reveal_more else ""
    return str(format_html("{}{}", render_preformatted(text), link))


def render_truncated_line(text: str) -> str:
    """Render text on one line of limited width, with more of it in a tooltip."""
    text = redact_and_escape_text(text)
    return str(
        format_html(
            '<span class="celeriac-clip" title="{}">{}</span>',
            text[:_TITLE_CHARS_MAX],
            text[:_LINE_CHARS_MAX],
        )
    )


def render_task_name_with_error(task: str, error: str) -> str:
    """Render a task name with its error below it."""
    below = (
        format_html('<span class="celeriac-error">{}</span>', render_truncated_line(error)) if error else ""
    )
    return str(
        format_html('<div class="celeriac-call">{}{}</div>', render_truncated_line(task or "-"), below)
    )


def render_text_with_subtitle(text: str, below: str) -> str:
    """Render text with a smaller second line."""
    return str(format_html('{}<div class="celeriac-below">{}</div>', text, below))


def render_time(at: float | None) -> str:
    """Render an epoch time in the site's time zone, to the second."""
    if at is None:
        return "-"
    day, time = format_time(at).split(" ")
    return render_text_with_subtitle(format_html('<span class="celeriac-moment">{}</span>', day), time)


def format_time(at: float, digits: int = 0) -> str:
    """Format an epoch time in the site's time zone, with up to six fractional `digits`."""
    local = localtime(datetime.fromtimestamp(at, UTC))
    fraction = f".{local.microsecond:06}"[: digits + 1] if digits else ""
    return f"{local:%Y-%m-%d %H:%M:%S}{fraction}"


def render_link(url: str | None, text: str) -> str:
    """Render a link, or plain text if `url` is None."""
    text = redact_and_escape_text(text)
    return text if url is None else str(format_html('<a href="{}">{}</a>', url, text))


def render_list(items: Iterable[str]) -> str:
    """Render fragments from this module's other functions as an HTML list."""
    rows = format_html_join("", "<li>{}</li>", ((item,) for item in items))
    return str(format_html('<ul class="celeriac-list">{}</ul>', rows)) if rows else "-"


_RESULTS = "django_celery_results"


class AdminLinkRenderer:
    """Renders links to admin pages. A page that the user may not view is shown as plain text."""

    def __init__(self, user: Any, site: str) -> None:
        """`site` is the name of the admin site."""
        self._user = user
        self._site = site

    def dead_letter_link(self, letter_id: str, text: str | None = None) -> str:
        """Render a link to a dead letter."""
        return render_link(
            self._change_page_url("celeriac", "letter", letter_id),
            letter_id[:ID_CHARS] if text is None else text,
        )

    def run_link(self, task_id: str, text: str | None = None) -> str:
        """Render a link to a task's run, which must exist in the history."""
        return render_link(
            self._change_page_url("celeriac", "run", task_id), task_id if text is None else text
        )

    def dead_letter_link_with_state(self, letter: Letter) -> str:
        """Render a link to a dead letter, with its state and reason."""
        return self.dead_letter_link(letter.id, f"{letter.id[:ID_CHARS]} {letter.state}, {letter.reason}")

    def celery_result_row_link(self, task_id: str) -> str | None:
        """Render a link to a task's row in django-celery-results, showing its state. Return None if it has no row."""
        if not apps.is_installed(_RESULTS):
            return None
        rows = apps.get_model(_RESULTS, "TaskResult").objects.filter(task_id=task_id)
        found = rows.values_list("pk", "status").first()
        if found is None:
            return None
        return render_link(self._change_page_url(_RESULTS, "taskresult", str(found[0])), found[1])

    def _change_page_url(self, app: str, model: str, key: str) -> str | None:
        can_view = self._user.has_perm(f"{app}.view_{model}") or self._user.has_perm(f"{app}.change_{model}")
        if not can_view:
            return None
        try:
            return str(reverse(f"admin:{app}_{model}_change", args=(quote(key),), current_app=self._site))
        except NoReverseMatch:
            return None  # The model is not registered with this admin site.


SINCE, UNTIL = "since", "until"
_PRESET_RANGES = {"hour": timedelta(hours=1), "day": timedelta(days=1), "week": timedelta(days=7)}


class TimeRangeFilter(ListFilter):
    """Filters by time range. `after` and `before` are epoch seconds, or None if that bound is not set."""

    template = "admin/celeriac/moments.html"

    def __init__(self, request: Any, params: dict[str, Any], model: Any, model_admin: Any) -> None:
        super().__init__(request, params, model, model_admin)
        for name in self.expected_parameters():
            if name in params:
                self.used_parameters[name] = params.pop(name)[-1]
        self.others: list[tuple[str, str]] = []
        self.span = self.used_parameters.get(SINCE)
        self.after = None if self.span in _PRESET_RANGES else self._parse_time_parameter(SINCE)
        if self.span in _PRESET_RANGES:
            self.after = (timezone.now() - _PRESET_RANGES[self.span]).timestamp()
        self.before = self._parse_time_parameter(UNTIL)

    def has_output(self) -> bool:
        return True

    def expected_parameters(self) -> list[str]:
        return [SINCE, UNTIL]

    def queryset(self, request: Any, queryset: Any) -> Any:
        return queryset

    def choices(self, changelist: Any) -> Iterator[dict[str, Any]]:
        """Yield the preset ranges, and save the other query parameters for the form to resubmit."""
        parameters = {**changelist.params}
        self.others = [(name, value) for name, value in parameters.items() if name not in (SINCE, UNTIL, "p")]
        none = self.after is None and self.before is None
        yield {
            "selected": none,
            "query_string": changelist.get_query_string(remove=[SINCE, UNTIL]),
            "display": "Any time",
        }
        for name in _PRESET_RANGES:
            query = changelist.get_query_string({SINCE: name}, [UNTIL])
            yield {
                "selected": name == self.span and self.before is None,
                "query_string": query,
                "display": f"In the last {name}",
            }

    @property
    def form_field_values(self) -> dict[str, str]:
        """The start and end of the time range, formatted for the form's input fields."""
        bounds = {SINCE: None if self.span in _PRESET_RANGES else self.after, UNTIL: self.before}
        return {name: "" if at is None else format_time_for_datetime_input(at) for name, at in bounds.items()}

    def _parse_time_parameter(self, name: str) -> float | None:
        """Parse a parameter such as "2026-11-20T18:47[:03[.250]]", by default in the site's time zone."""
        text = self.used_parameters.get(name)
        if not text:
            return None
        try:
            parsed = datetime.fromisoformat(text)
            return (timezone.make_aware(parsed) if timezone.is_naive(parsed) else parsed).timestamp()
        except (ValueError, OverflowError) as error:
            raise IncorrectLookupParameters(f"no time: {text}") from error


def format_time_for_datetime_input(at: float) -> str:
    """Format an epoch time for `TimeRangeFilter` and the browser's input field, to the millisecond."""
    return format_time(at, 3).replace(" ", "T")


class RecordsChangeList(ChangeList):
    """An admin change list that reads from Celeriac's records instead of a Django table."""

    def get_queryset(self, request: HttpRequest, exclude_parameters: Any = None) -> Any:
        """Return the rows that match the filters and the search."""
        self.filter_specs, self.has_filters, _, _, self.has_active_filters = self.get_filters(request)
        self.clear_all_filters_qs = self.get_query_string(remove=self.get_filters_params())
        self.privacy = privacy_rules_for_user(request.user)
        return self.matching_rows()

    def matching_rows(self) -> Any:
        """Return the rows that match `filter_specs` and `query`."""
        raise NotImplementedError

    def get_results(self, request: HttpRequest) -> None:
        """Load the current page, and attach the user's privacy rules to each row."""
        super().get_results(request)
        rows = list(self.result_list)
        for row in rows:
            row.privacy = self.privacy
        # A row can arrive after the count. Django's script fails if it has no bar of actions.
        self.show_admin_actions = bool(rows)
        if not self.query and not self.has_active_filters:
            # Otherwise the search box would offer "Show all" although nothing is filtered.
            self.full_result_count = self.result_count


class ReadOnlyRecordsAdmin(admin.ModelAdmin):
    """Admin pages for a model without a table. Users cannot add, change or delete rows."""

    list_per_page = 50
    show_full_result_count = False
    show_facets = admin.ShowFacets.NEVER
    sortable_by = ()
    change_list_template = "admin/celeriac/change_list.html"

    class Media:
        css = {"all": ("celeriac/admin.css",)}  # noqa: RUF012 - Django's convention

    def action_checkbox(self, obj: Any) -> str:
        """Return a checkbox that a browser does not restore after Back, when the rows may have moved."""
        return mark_safe(super().action_checkbox(obj).replace("<input ", '<input autocomplete="off" ', 1))  # noqa: S308

    def has_add_permission(self, request: HttpRequest) -> bool:
        """Return False, because only the recorder adds records."""
        return False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Return False. Runs are immutable, and dead letters are edited with `celeriac dead edit`."""
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Return False, because the recorder deletes records according to the plan's retention settings."""
        return False

    def changelist_view(self, request: HttpRequest, extra_context: Any = None) -> HttpResponse:
        context = {"title": self._plural_model_name_title(), **(extra_context or {})}
        return self._render_page_or_unavailable_error(
            request, lambda: super(ReadOnlyRecordsAdmin, self).changelist_view(request, context)
        )

    def change_view(
        self, request: HttpRequest, object_id: str, form_url: str = "", extra_context: Any = None
    ) -> HttpResponse:
        context = {"title": str(self.opts.verbose_name).capitalize(), **(extra_context or {})}
        return self._render_page_or_unavailable_error(
            request,
            lambda: super(ReadOnlyRecordsAdmin, self).change_view(request, object_id, form_url, context),
        )

    def _render_page_or_unavailable_error(
        self, request: HttpRequest, page: Callable[[], HttpResponse]
    ) -> HttpResponse:
        """Render a page, or a 503 page with the error if the records cannot be read."""
        try:
            return page()
        except CeleriacError as error:
            context = {
                **self.admin_site.each_context(request),
                "title": self._plural_model_name_title(),
                "error": str(error),
                "media": self.media,
            }
            return TemplateResponse(request, "admin/celeriac/unavailable.html", context, status=503)

    def _plural_model_name_title(self) -> str:
        return str(self.opts.verbose_name_plural).capitalize()
