// Connect NVIDIA's libnccl.so to the mock, at the moment when a process loads it.
//
// The library has CUDA's runtime linked in, so preloading does not reach its calls. But it has a
// table of symbols. So the start of each function of that runtime is overwritten with a jump to the
// mock. That happens in the process's memory, and no file is changed.
//
// If NCCL is preloaded too, this runs before the constructors of the mock's own globals. So it uses
// no global that has one.
#pragma once

#include <dlfcn.h>
#include <elf.h>

#include <cctype>

#include "nccl_calls.h"

namespace mock::nccl {

// The library's functions lie between these addresses.
inline const char* code_start;
inline const char* code_stop;

struct Symbol {
  std::string_view name;
  char* address;
  size_t size;
};

// Return the functions and variables of a loaded library, also those that it does not export.
// The file stays mapped, since the names point into it.
inline std::vector<Symbol> read_symbols(const Dl_info& library) {
  int file = open(library.dli_fname, O_RDONLY | O_CLOEXEC);
  size_t file_bytes = lseek(file, 0, SEEK_END);
  auto* image = static_cast<char*>(mmap(nullptr, file_bytes, PROT_READ, MAP_PRIVATE, file, 0));
  close(file);

  auto* header = reinterpret_cast<Elf64_Ehdr*>(image);
  std::span sections(reinterpret_cast<Elf64_Shdr*>(image + header->e_shoff), header->e_shnum);
  auto table = std::ranges::find(sections, SHT_SYMTAB, &Elf64_Shdr::sh_type);
  if (table == sections.end()) {
    refuse("a way to run without its table of symbols");
  }
  const char* names = image + sections[table->sh_link].sh_offset;
  auto* first_entry = reinterpret_cast<Elf64_Sym*>(image + table->sh_offset);

  std::vector<Symbol> symbols;
  for (const Elf64_Sym& entry : std::span(first_entry, table->sh_size / sizeof(Elf64_Sym))) {
    int type = ELF64_ST_TYPE(entry.st_info);
    if (entry.st_shndx != SHN_UNDEF && (type == STT_FUNC || type == STT_OBJECT)) {
      char* address = static_cast<char*>(library.dli_fbase) + entry.st_value;
      symbols.push_back({names + entry.st_name, address, entry.st_size});
    }
  }
  return symbols;
}

inline const Symbol& find_symbol(const std::vector<Symbol>& symbols, const char* name) {
  auto symbol = std::ranges::find(symbols, name, &Symbol::name);
  if (symbol == symbols.end()) {
    refuse(name);
  }
  return *symbol;
}

// An unknown release ends the process. With wrong layouts it would crash or hang much later.
inline const Release* identify_release(const std::vector<Symbol>& symbols, const char* path) {
  const Symbol& function = find_symbol(symbols, "ncclGetVersion");
  auto* get_version = reinterpret_cast<int (*)(int*)>(function.address);
  int version = 0;
  get_version(&version);
  const Release* known = std::ranges::find(RELEASES, version, &Release::version);
  if (known == std::end(RELEASES)) {
    std::fprintf(
        stderr,
        "mock CUDA: NCCL %d.%d.%d is not emulated yet (%s). "
        "tests/support/mock_cuda/README.md says how to add a release.\n",
        version / 10000, version / 100 % 100, version % 100, path);
    _exit(1);
  }
  return known;
}

// The runtime's functions are named like `cudaMalloc`. A dot marks a piece that the compiler has
// split from a function.
inline bool is_runtime_function(const Symbol& symbol) {
  std::string_view name = symbol.name;
  bool is_whole = name.find('.') == name.npos;
  return name.starts_with("cuda") && std::isupper(name.data()[4]) && is_whole;
}

// Make a function jump to the mock. If the mock lacks it, it calls `refuse` with its own name.
inline void redirect(const Symbol& function) {
  constexpr char MOVE_TO_FIRST_ARGUMENT[] = "\x48\xbf";  // mov rdi, ...
  constexpr char MOVE_TO_RAX[] = "\x48\xb8";             // mov rax, ...
  constexpr char JUMP_TO_RAX[] = "\xff\xe0";             // jmp rax
  auto encode = [](const void* address) {
    return std::string(reinterpret_cast<char*>(&address), sizeof address);
  };

  std::string code;
  void* target = find_cuda_function(function.name);
  if (target == nullptr) {
    code = MOVE_TO_FIRST_ARGUMENT + encode(function.name.data());
    target = reinterpret_cast<void*>(refuse);
  }
  code += MOVE_TO_RAX + encode(target) + JUMP_TO_RAX;
  if (code.size() > function.size) {
    return;  // The code would run into the next function.
  }

  size_t offset_in_page = reinterpret_cast<uintptr_t>(function.address) % getpagesize();
  char* page = function.address - offset_in_page;
  mprotect(page, offset_in_page + code.size(), PROT_READ | PROT_WRITE | PROT_EXEC);
  std::memcpy(function.address, code.data(), code.size());
}

inline void connect_library(const Dl_info& library) {
  std::vector<Symbol> symbols = read_symbols(library);
  release = identify_release(symbols, library.dli_fname);
  code_start = static_cast<const char*>(library.dli_fbase);
  code_stop = std::ranges::max(symbols, {}, &Symbol::address).address;

  const Symbol& table = find_symbol(symbols, "ncclDevFuncRowToId");
  function_id_by_row = {reinterpret_cast<const int*>(table.address), table.size / sizeof(int)};
  for (const Symbol& symbol : symbols) {
    if (is_runtime_function(symbol)) {
      redirect(symbol);
    }
  }
}

}  // namespace mock::nccl

// This is the profiler's hook. Each library calls it after its loading and before its constructors.
extern "C" void __gmon_start__() {
  // Of two NCCLs in a process, the first one gets the calls.
  if (mock::nccl::release != nullptr) {
    return;
  }
  Dl_info library;
  bool is_found = dladdr(__builtin_return_address(0), &library) != 0;
  if (is_found && std::strstr(library.dli_fname, "/libnccl.so") != nullptr) {
    mock::nccl::connect_library(library);
  }
}
