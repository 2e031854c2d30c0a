"""Find the places where source code changes a name of another library, in its syntax tree.

The scan follows imports, variables, loops, arguments and results within one file. It does not
know where an object from elsewhere comes from, so it misses an assignment to such an object.
A `*` stands for a part of a name that is known only at run time.
"""

from __future__ import annotations

import ast
from collections import defaultdict

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_IRRELEVANT_NODES = (ast.expr_context, ast.Constant, ast.arg)
_MODULE_GETTERS = {"import_module", "__import__", "get_imported"}
_ATTRIBUTE_SETTERS = {"setattr", "delattr", "__setattr__"}
_CHANGING_METHODS = {"append", "extend", "insert", "remove", "pop", "update", "setdefault"}
_FUNCTION_PARTS = {"__code__", "__defaults__", "__kwdefaults__"}
_IMPORT_HOOKS = {"sys.meta_path", "sys.path_hooks"}
_MODULE_TABLE = "sys.modules"
_RESULT = "return"
"""The name under which a function's results are noted among its variables."""


def find_patches(source: str, own_package: str = "runtime") -> set[str]:
    """Return the full names of all that `source` replaces, adds or deletes in other packages."""
    scan = _Scan(ast.parse(source))
    return {name for name in scan.find_patches() if name.partition(".")[0] != own_package}


def _name_callee(call: ast.Call) -> str:
    return getattr(call.func, "id", None) or getattr(call.func, "attr", "")


class _Scan:
    """The scan of one file."""

    def __init__(self, tree: ast.Module) -> None:
        self._scope_by_node: dict[ast.AST, ast.AST] = {}
        """The function or module that each node is in."""
        self._values = defaultdict(list)
        """By scope and name, what a variable may hold: full names, and expressions."""
        self._being_resolved: set[ast.AST] = set()
        self._note_scopes(tree, tree)
        self._functions = {
            node.name: node for node in self._scope_by_node if isinstance(node, _FUNCTIONS)
        }
        for node, scope in self._scope_by_node.items():
            if isinstance(node, ast.stmt | ast.Call | ast.NamedExpr):
                self._note_variables(node, scope)

    def find_patches(self) -> set[str]:
        patches = set()
        for node in self._scope_by_node:
            if isinstance(node, ast.Call):
                patches |= self._find_patches_of_call(node)
            elif isinstance(getattr(node, "ctx", None), ast.Store | ast.Del):
                patches |= self._find_patches_of_target(node)
        return patches

    # -- what variables hold ------------------------------------------------------------------

    def _note_scopes(self, parent: ast.AST, scope: ast.AST) -> None:
        for node in ast.iter_child_nodes(parent):
            if isinstance(node, _IRRELEVANT_NODES):
                continue
            self._scope_by_node[node] = scope
            self._note_scopes(node, node if isinstance(node, _FUNCTIONS) else scope)

    def _note_variables(self, node: ast.AST, scope: ast.AST) -> None:
        match node:
            case ast.Import(names=aliases):
                for alias in aliases:
                    module = alias.name if alias.asname else alias.name.partition(".")[0]
                    self._values[scope, alias.asname or module].append(module)
            case ast.ImportFrom(module=module, names=aliases, level=0):
                for alias in aliases:
                    self._values[scope, alias.asname or alias.name].append(f"{module}.{alias.name}")
            case ast.Assign(targets=targets, value=value):
                for target in targets:
                    self._note_assignment(target, value, scope)
            case ast.AnnAssign(target=target, value=value) | ast.NamedExpr(target, value) if value:
                self._note_assignment(target, value, scope)
            case ast.For(target=target, iter=items) if _MODULE_TABLE in ast.unparse(items):
                last_variable = target.elts[-1] if isinstance(target, ast.Tuple) else target
                self._note_assignment(last_variable, "*", scope)
            case ast.For(target=target, iter=ast.Tuple(elts=items) | ast.List(elts=items)):
                for item in items:
                    self._note_assignment(target, item, scope)
            case ast.Return(value=value) if value:
                self._values[scope, _RESULT].append(value)
            case ast.Call() if _name_callee(node) in self._functions:
                self._note_arguments(node, self._functions[_name_callee(node)])

    def _note_assignment(self, target: ast.expr, value: ast.expr | str, scope: ast.AST) -> None:
        if isinstance(target, ast.Name):
            self._values[scope, target.id].append(value)
        elif isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
            for part, item in zip(target.elts, value.elts, strict=False):
                self._note_assignment(part, item, scope)

    def _note_arguments(self, call: ast.Call, function) -> None:
        parameters = [each.arg for each in function.args.posonlyargs + function.args.args]
        if isinstance(call.func, ast.Attribute):
            parameters = parameters[1:]
        for name, argument in zip(parameters, call.args, strict=False):
            self._values[function, name].append(argument)
        for keyword in call.keywords:
            self._values[function, keyword.arg].append(keyword.value)

    def _look_up(self, variable: ast.Name) -> list[ast.expr | str]:
        scope = self._scope_by_node.get(variable)
        while scope is not None and (scope, variable.id) not in self._values:
            scope = self._scope_by_node.get(scope)
        return self._values.get((scope, variable.id), [])

    def _resolve(self, node: ast.expr | str) -> set[str]:
        """Return the full names of the imported things that an expression may stand for."""
        if isinstance(node, str):
            return {node}
        if node in self._being_resolved:
            return set()
        self._being_resolved.add(node)
        names = self._resolve_by_kind(node)
        self._being_resolved.remove(node)
        return names

    def _resolve_by_kind(self, node: ast.expr) -> set[str]:
        match node:
            case ast.Name():
                return {name for value in self._look_up(node) for name in self._resolve(value)}
            case ast.Attribute(value=owner, attr=attribute):
                return {f"{name}.{attribute}" for name in self._resolve(owner)}
            case ast.Subscript(value=table, slice=key):
                return self._resolve_entry(table, key)
            case ast.Call(func=ast.Attribute(value=table, attr="get"), args=[key, *_]):
                return self._resolve_entry(table, key)
            case ast.Call(args=[name, *_]) if _name_callee(node) in _MODULE_GETTERS:
                return self._read_texts(name)
            case ast.Call(args=[owner]) if _name_callee(node) == "vars":
                return {f"{name}.__dict__" for name in self._resolve(owner)}
            case ast.Call(args=[_, value]) if _name_callee(node) == "cast":
                return self._resolve(value)
            case ast.Call(func=ast.Name(id=name)) if name in self._functions:
                results = self._values.get((self._functions[name], _RESULT), [])
                return set().union(*map(self._resolve, results))
            case ast.Call(args=[owner, name, *_]):
                if _name_callee(node) in ("getattr", "__getattribute__"):
                    return self._resolve_attribute(owner, name)
        return set()

    def _resolve_entry(self, table: ast.expr, key: ast.expr) -> set[str]:
        """Return the names of an entry of `sys.modules`, or of the `__dict__` of something."""
        names = set()
        for table_name in self._resolve(table):
            if table_name == _MODULE_TABLE:
                names |= self._read_texts(key)
            elif table_name.endswith(".__dict__"):
                owner = table_name.removesuffix(".__dict__")
                names |= {f"{owner}.{text}" for text in self._read_texts(key)}
        return names

    def _resolve_attribute(self, owner: ast.expr, name: ast.expr) -> set[str]:
        # A function that gets both as parameters is resolved call by call.
        if isinstance(owner, ast.Name) and isinstance(name, ast.Name):
            owners = self._look_up(owner)
            names = self._look_up(name)
            if len(owners) == len(names) > 1:
                return set().union(*map(self._resolve_attribute, owners, names))
        texts = self._read_texts(name)
        return {f"{each}.{text}" for each in self._resolve(owner) for text in texts}

    def _read_texts(self, node: ast.expr | str) -> set[str]:
        """Return the texts that an expression may stand for."""
        values = self._look_up(node) if isinstance(node, ast.Name) else [node]
        texts = set()
        for value in values:
            if isinstance(value, ast.Constant):
                texts.add(str(value.value))
            elif isinstance(value, str):
                texts.add(f"<{value.rpartition('.')[2]}>")  # an imported constant
            else:
                texts.add("*")
        return texts or {"*"}

    # -- what is changed ----------------------------------------------------------------------

    def _find_patches_of_target(self, target: ast.AST) -> set[str]:
        match target:
            case ast.Attribute(attr=attribute) if attribute in _FUNCTION_PARTS:
                return self._resolve(target) or {f"*.{attribute}"}
            case ast.Attribute():
                return self._resolve(target)
            case ast.Subscript(value=table, slice=key):
                if _MODULE_TABLE in self._resolve(table):
                    return {f"{_MODULE_TABLE}[{text}]" for text in self._read_texts(key)}
                return self._resolve(target) | self._find_changed_tables(table, whole=False)
        return set()

    def _find_patches_of_call(self, call: ast.Call) -> set[str]:
        callee = _name_callee(call)
        arguments = call.args
        if callee == "partial" and arguments:
            callee = getattr(arguments[0], "id", "")
            arguments = arguments[1:]
        if callee in _ATTRIBUTE_SETTERS and len(arguments) >= 2:
            return self._resolve_attribute(arguments[0], arguments[1])
        if callee in _CHANGING_METHODS and isinstance(call.func, ast.Attribute):
            return self._find_changed_tables(call.func.value, whole=True)
        return set()

    def _find_changed_tables(self, table: ast.expr, *, whole: bool) -> set[str]:
        """Return `table` if it is private or has import hooks, or, with `whole`, has names."""
        changed = set()
        for name in self._resolve(table):
            last_part = name.rpartition(".")[2]
            is_namespace = name == _MODULE_TABLE or last_part == "__dict__"
            is_private = last_part.startswith("_") and not is_namespace
            if name in _IMPORT_HOOKS or is_private or (whole and is_namespace):
                changed.add(name)
        return changed
