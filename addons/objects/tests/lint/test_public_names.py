"""The public modules and names are those of public_names.txt. Pages and examples use only them."""

from __future__ import annotations

import raftify_objects
from addons.objects.tests.docs.manual import ADDON, DOCS
from addons.objects.tests.lint.public_names import PUBLIC
from tests.lint import public_names as framework
from tests.lint.public_names import MODULE_ROW, declared_names, exported, private_imports


def test_the_modules_export_the_listed_names() -> None:
    """A public name is a promise to users. Change the list only on purpose."""
    assert {module: exported(module) for module in PUBLIC} == PUBLIC


def test_type_checkers_see_the_same_lazy_names_as_programs() -> None:
    lazy = {name: getattr(raftify_objects, name) for name in raftify_objects._LAZY}
    assert declared_names(raftify_objects) == lazy


def test_the_reference_has_the_public_modules() -> None:
    assert set(MODULE_ROW.findall((DOCS / "reference.md").read_text())) == PUBLIC.keys()


def test_pages_and_examples_import_only_public_names() -> None:
    public = framework.PUBLIC | PUBLIC
    for path in (*ADDON.rglob("*.md"), *(ADDON / "examples").rglob("*.py")):
        assert not [*private_imports(path.read_text(), public)], path
