"""Read from the source of a release which reasons each type of event has.

Wherever the code names a type beside a cause, the cause is followed back to the members of `Reason`: through
variables, parameters, results and patterns, but not through fields.

event type=stopping reason=operator     the code gives this type this reason
event type=stopping reason=*            it also passes on a cause from a field, such as that of an exit
cause killed                            the code creates such a cause, which `*` can be
"""

import ast
import math
import re
from collections import defaultdict

_PARTS = {
    **dict.fromkeys((ast.Await, ast.Subscript, ast.NamedExpr), ("value",)),
    **dict.fromkeys((ast.GeneratorExp, ast.ListComp), ("elt",)),
    **dict.fromkeys((ast.Tuple, ast.List), ("elts",)),
    **dict.fromkeys((ast.BoolOp, ast.Dict), ("values",)),
}
"""From where an expression takes its value. A collection stands for its items."""


def describe_event_reasons(package):
    source = Source(package)
    lines = set()
    for kind, cause, asks_callers in source.list_pairs():
        for name, tests in source.list_types(kind, asks_callers, {}):
            lines.update(f"event type={name} reason={reason}" for reason in source.list_reasons(cause, tests))
    for call in source.calls:
        if _get_name(call) == "Cause" or "reason" in (keyword.arg for keyword in call.keywords):
            lines.update(f"cause {reason}" for reason in source.list_reasons(call, {}) - {"*"})
    return lines


def _get_name(node):
    node = getattr(node, "func", node)
    return getattr(node, "id", None) or getattr(node, "attr", "")


def _is_cause(annotation):
    return annotation is not None and bool(re.search(r"\b(Cause|Reason)\b", ast.unparse(annotation)))


def _list_parameters(definition):
    """With their annotations. Those of a class are its fields."""
    if isinstance(definition, ast.ClassDef):
        return {line.target.id: line.annotation for line in definition.body if isinstance(line, ast.AnnAssign)}
    parameters = (*definition.args.args, *definition.args.kwonlyargs)
    return {one.arg: one.annotation for one in parameters if one.arg not in ("self", "cls")}


class Source:
    """Functions and constants are known by their names, the private ones only in their own module."""

    def __init__(self, package):
        self.calls = []
        self._tuples = []
        self._places = {}
        """By node: its module, and its function or class."""
        self._definitions = defaultdict(list)
        self._assigned = defaultdict(list)
        """By function and name: each value, its last line, and the last line of the block in which it is certain."""
        self._results = defaultdict(list)
        self._passed = defaultdict(list)
        self._members = {}
        """The values of both enums, by texts such as `Reason.KILLED`."""
        self._operations = {}
        """The type of the event that follows an action with this operation."""
        for file in sorted(package.rglob("*.py")):
            if re.search(r"\b(Cause|Reason|EventType)\b", text := file.read_text()):
                self._read(ast.parse(text), file, None, math.inf)
        for call in self.calls:
            for definition, name, value in self._match_arguments(call):
                self._passed[definition, name].append(value)

    def _read(self, node, module, scope, block_end):
        self._places[node] = module, scope
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                self._definitions[node.name].append(node)
                scope = node
            case ast.Assign([ast.Name(name)], value) if getattr(scope, "name", "") in ("Reason", "EventType"):
                self._members[f"{scope.name}.{name}"] = getattr(value, "elts", [value])[0].value
            case ast.Assign([target], value) | ast.AnnAssign(target, _, ast.expr() as value):
                self._assign(scope, target, value, node.end_lineno, block_end)
            case ast.NamedExpr(target, value) | ast.For(target, value) | ast.comprehension(target, value):
                self._assign(scope, target, value, 0, 0)
            case ast.match_case(ast.MatchClass(kind, patterns), _, body):
                for at, pattern in enumerate(patterns):
                    field = (_get_name(kind), at), pattern.lineno, body[-1].end_lineno
                    self._assigned[scope, getattr(pattern, "name", None)].append(field)
            case ast.Return(value) | ast.Yield(value) if value:
                self._results[scope].append(value)
            case ast.Dict(keys, values):
                pairs = ((ast.unparse(key), value) for key, value in zip(keys, values, strict=True) if key)
                self._operations |= {
                    key: value for key, value in pairs if ast.unparse(value).startswith("EventType.")
                }
            case ast.Call():
                self.calls.append(node)
            case ast.Tuple([_, _]):
                self._tuples.append(node)
        for _, field in ast.iter_fields(node):
            children = field if isinstance(field, list) else [field]
            for child in children:
                if isinstance(child, ast.AST):
                    self._read(child, module, scope, getattr(children[-1], "end_lineno", 0))

    def _assign(self, scope, target, value, *lines):
        if isinstance(target, ast.Name):
            self._assigned[scope, target.id].append((value, *lines))
        for at, part in enumerate(getattr(target, "elts", ())):
            is_paired = isinstance(value, ast.Tuple) and len(value.elts) == len(target.elts)
            self._assign(scope, part, value.elts[at] if is_paired else value, *lines)

    def _find_definitions(self, call):
        name = _get_name(call)
        found = self._definitions.get(name, ())
        return [one for one in found if name[0] != "_" or self._places[one][0] == self._places[call][0]]

    def _match_arguments(self, call):
        keywords = [(keyword.arg, keyword.value) for keyword in call.keywords]
        for definition in self._find_definitions(call):
            for name, value in (*zip(_list_parameters(definition), call.args, strict=False), *keywords):
                yield definition, name, value

    def _list_origins(self, variable, asks_callers=True):
        """The values that it can have in its line."""
        scope = self._places[variable][1]
        found = []
        for value, line, block_end in reversed(self._assigned.get((scope, variable.id), ())):
            if line < variable.lineno:
                found.append(value)
                if variable.lineno <= block_end:
                    return found
        passed = self._passed.get((scope, variable.id), ()) if asks_callers else ()
        return [*found, *passed, *self._list_constants(variable.id)]

    def _list_constants(self, name):
        return [value for value, *_ in self._assigned.get((None, name), ())] if name.isupper() else []

    def list_pairs(self):
        """Yield what may be a type, its cause, and whether the type is to be looked up in the callers."""
        yield from ((*pair.elts, False) for pair in self._tuples if not _get_name(pair.elts[1]).isupper())
        for call in self.calls:
            for definition, name, cause in self._match_arguments(call):
                if _is_cause(_list_parameters(definition).get(name)) or (definition.name, name) == (
                    "Event",
                    "reason",
                ):
                    # A function that hands on both would mix those of all its callers.
                    is_own = (self._places[call][1], _get_name(cause)) not in self._passed
                    yield from ((value, cause, is_own) for value in call.args)

    def list_types(self, node, asks_callers, tests):
        """Yield each type, with the results of the tests that select it."""
        origins = []
        match node:
            case ast.Attribute(ast.Name("EventType")):
                yield self._members[ast.unparse(node)], tests
            case ast.Call(ast.Name("EventType"), [ast.JoinedStr([ast.Constant(prefix), *_])]):
                names = (value for name, value in self._members.items() if name.startswith("EventType."))
                yield from ((name, tests) for name in names if name.startswith(prefix))
            case ast.IfExp(test, chosen, other):
                for result, part in ((True, chosen), (False, other)):
                    yield from self.list_types(part, asks_callers, tests | {ast.unparse(test): result})
            case ast.Attribute(ast.Name(kind)) if kind.endswith("Operation"):
                origins = [self._operations.get(ast.unparse(node))]
            # The cause of an operation is found where its action is created.
            case ast.Subscript(ast.Name() as table, key) if _get_name(key) != "operation":
                origins = [value for found in self._list_origins(table) for value in getattr(found, "values", ())]
            case ast.Name():
                origins = self._list_origins(node, asks_callers)
        for origin in origins:
            if origin not in tests:
                yield from self.list_types(origin, asks_callers, tests | {origin: True})

    def list_reasons(self, cause, tests):
        seen = set()
        nodes = {cause}
        while nodes:
            seen |= nodes
            nodes = {origin for node in nodes for origin in self._step_back(node, tests)} - seen
        return {node for node in seen if isinstance(node, str)}

    def _step_back(self, node, tests):
        """Return the reason of the expression, or the expressions from which it has one."""
        match node:
            case (kind, at):
                classes = self._definitions.get(kind, ())
                return [value for one in classes for value in self._passed[one, [*_list_parameters(one)][at]]]
            case ast.Attribute(ast.Name("Reason")):
                return [self._members[ast.unparse(node)]]
            case ast.Attribute(owner, name):
                return [owner] if name in ("reason", "value") else self._list_constants(name) or ["*"]
            case ast.Name():
                return self._list_origins(node) or ["*"]
            case ast.IfExp(test, chosen, other):
                return {True: [chosen], False: [other], None: [chosen, other]}[tests.get(ast.unparse(test))]
            case ast.Call(_, arguments, keywords) if _get_name(node) in ("Cause", "replace", "next"):
                return [keyword.value for keyword in keywords if keyword.arg == "reason"] or arguments[:1]
            case ast.Call():
                functions = [one for one in self._find_definitions(node) if _is_cause(getattr(one, "returns", None))]
                return [value for one in functions for value in self._results[one]] or ["*"]
        parts = (getattr(node, field) for field in _PARTS.get(type(node), ()))
        return [item for part in parts for item in (part if isinstance(part, list) else [part])]
