"""Connect other libraries to the runtime. Each module imports its library, and only that one.

Begin with the file or folder that has the library's name, such as `transformers.py`. Only our `ray`
imports from this package, so none of these libraries is a dependency.
"""
