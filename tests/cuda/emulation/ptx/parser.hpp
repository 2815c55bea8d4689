// Reads a kernel from PTX, with the functions that it calls inlined. Whatever it does not know is
// an error.
#pragma once

#include "arithmetic.hpp"
#include "source.hpp"

namespace ptx {

enum class Kind { compute, load, store, atomic, shuffle, vote, barrier, branch, exit, trap };

struct Instruction {
  std::string name;
  Kind kind = Kind::compute;
  const Operation* operation = nullptr;  // also that of an atomic
  int operands[6] = {}, guard = -1;      // registers; an address takes the first two, to be added
  bool negated = false, in_variable = false, read_only = false, is_signed = false;
  unsigned bytes = 0, items = 1, target = 0;

  bool has(const char* part) const { return name.find(part) != std::string::npos; }
};

// Variables lie far apart, so that no wrong index reaches another. The lower half of an address is
// enough to find one; the upper half tells it from allocated memory.
constexpr unsigned kVariableShift = 20;
constexpr Word kGarbage = 0xa5a5a5a5ffc5a5a5;  // NaN as a float

struct Variable {
  enum Owner { kLaunch, kBlock, kThread, kModule } owner;
  Word size;             // 0 for shared memory whose size the launch gives
  char* data = nullptr;  // of the module's
};

struct Kernel {
  std::vector<Instruction> code;
  int registers = kSpecials;
  std::map<int, Word> constants = {{kZero, 0}};  // by register
  std::vector<Variable> variables;               // the parameters come first
};

// Return the operation with a name, or null.
using InstructionSet = const Operation* (*)(const std::string&);

class Parser {
 public:
  using Contents = std::map<std::string, std::vector<char>>;

  Parser(const Source& source, const Function& entry, InstructionSet set, Contents& globals)
      : source_(source), set_(set), globals_(globals) {
    int special = kThread;
    for (const std::string name : {"%tid.", "%ntid.", "%ctaid.", "%nctaid."}) {
      for (const char axis : {'x', 'y', 'z'}) outer_[name + axis] = special++;
    }
    outer_.insert({{"%laneid", kLane}, {"WARP_SZ", constant(kLanes)}, {"_", kernel.registers++}});
    outer_["%other"] = kernel.registers++;
    Scope parameters;
    for (const Declaration& one : entry.parameters) {
      parameters.names[one.name] = address_of({Variable::kLaunch, one.item * one.count});
    }
    body(entry, parameters);
    instruction({"exit"});
  }

  Kernel kernel;

 private:
  struct Scope {
    std::map<std::string, int> names;
    std::set<std::string> series;  // "%r" for the registers "%r<9>"
    std::map<std::string, unsigned> labels;
    std::map<unsigned, std::string> branches;  // whose labels are not yet resolved
  };

  void body(const Function& function, const Scope& parameters) {
    if (scopes_.size() > 100) throw Error("recursive functions cannot be inlined");
    scopes_.push_back(parameters);
    for (std::string_view rest = function.body, one; !(one = take_statement(rest)).empty();) {
      statement(one);
    }
    scopes_.back().labels["return"] = kernel.code.size();
    close_scope();
  }

  void statement(std::string_view text) {
    if (text == "{") {
      scopes_.emplace_back();
    } else if (text == "}") {
      close_scope();
    } else if (text.back() == ':') {
      label_ = text.substr(0, text.size() - 1);
      scopes_.back().labels[label_] = kernel.code.size();
    } else if (starts(text, ".branchtargets")) {
      tables_[label_] = split(text);
    } else if (starts(text, ".reg")) {
      for (const std::string& word : split(text)) {
        if (word.back() == '>') scopes_.back().series.insert(word.substr(0, word.find('<')));
        if (word.back() != '>' && word[0] != '.') scopes_.back().names[word] = kernel.registers++;
      }
    } else if (text[0] == '.') {
      const Declaration variable(text);
      scopes_.back().names[variable.name] = declare(variable);
    } else {
      guarded(text);
    }
  }

  void close_scope() {
    const Scope closed = std::move(scopes_.back());
    scopes_.pop_back();
    for (const auto& [at, label] : closed.branches) {
      if (closed.labels.count(label)) {
        kernel.code[at].target = closed.labels.at(label);
      } else if (scopes_.empty()) {
        throw Error("unknown label " + label);
      } else {
        scopes_.back().branches[at] = label;
      }
    }
  }

  // ---- operands: constants and addresses get registers too ----

  int constant(Word value) {
    return kernel.constants[kernel.registers] = value, kernel.registers++;
  }

  int address_of(Variable variable) {
    kernel.variables.push_back(variable);
    if (variable.size >> kVariableShift || kernel.variables.size() >> (32 - kVariableShift)) {
      throw Error("the variables are too many or too large");
    }
    return constant(kVariableTag | kernel.variables.size() << kVariableShift);
  }

  int declare(const Declaration& one) {
    const auto is = [&](const char* directive) { return one.directives.count(directive); };
    const Word size = is(".extern") ? 0 : one.item * one.count;
    if (is(".shared")) return address_of({Variable::kBlock, size});
    if (is(".local") || is(".param")) return address_of({Variable::kThread, size});
    const auto [found, is_new] = globals_.try_emplace(one.name, size);
    for (Word i = 0; is_new && i < one.values.size(); ++i) {
      const Word value = number(one.values[i]);
      std::memcpy(&found->second.at(i * one.item), &value, one.item);
    }
    return address_of({Variable::kModule, size, found->second.data()});
  }

  static Word number(const std::string& word) {
    if ((!std::isdigit(word[0]) && word[0] != '-') || word.find('.') != word.npos) {
      throw Error("unknown operand " + word);
    }
    const bool is_float = word.size() > 2 && word[0] == '0' && std::strchr("fFdD", word[1]);
    return is_float ? std::stoull(word.substr(2), nullptr, 16) : std::stoull(word, nullptr, 0);
  }

  int operand(const std::string& word) {
    if (word[0] == '!') return instruction({"not.pred", "_", word.substr(1)}), operand("_");
    const std::string stem = word.substr(0, word.find_last_not_of("0123456789") + 1);
    for (auto scope = scopes_.rbegin(); scope != scopes_.rend(); ++scope) {
      if (const auto found = scope->names.find(word); found != scope->names.end()) {
        return found->second;
      }
      if (scope->series.count(stem)) return scope->names[word] = kernel.registers++;
    }
    if (outer_.count(word)) return outer_[word];
    if (source_.variables.count(word)) return outer_[word] = declare(source_.variables.at(word));
    return outer_[word] = constant(number(word));
  }

  // ---- instructions ----

  void guarded(std::string_view text) {
    Words words = split(text);
    const unsigned first = kernel.code.size();
    const std::string guard = words[0][0] == '@' ? words[0] : "";
    if (!guard.empty()) words.erase(words.begin());
    expand(words, text);
    for (unsigned i = first; !guard.empty() && i < kernel.code.size(); ++i) {
      Instruction& one = kernel.code[i];
      if (one.guard >= 0) throw Error("unknown instruction " + std::string(text));
      one.negated = guard[1] == '!', one.guard = operand(guard.substr(1 + one.negated));
    }
  }

  // Write an instruction in the few forms that the interpreter has.
  void expand(Words words, std::string_view text) {
    const std::string name = words[0], verb = name.substr(0, name.find('.'));
    if (verb == "membar" || verb == "fence") return;  // every access is seen at once
    if (verb == "prefetch") return;
    if (verb == "redux") return reduce(name.substr(sizeof "redux.sync"), words);
    if (verb == "call") return call(words);
    if (verb == "brx") return branch_by_table(words[1], tables_.at(words[2]));
    if (verb == "mov" && words.size() > 3)
      return move_parts(words, text.find('{') > text.find(','));
    if (verb == "ret") words = {"bra", "return"};
    if (verb == "shfl" && words.size() == 6) words.insert(words.begin() + 2, "_");
    if (name == "bar.warp.sync") words = {"vote.sync.any.pred", "_", "0", words[1]};
    if (verb != "shfl" && text.find('|') != text.npos) throw Error("two results of " + name);
    if (const std::size_t open = text.find('['); open != text.npos) {
      const auto address = words.end() - split(text.substr(open)).size();
      const bool has_offset = text.find('+') != text.npos;
      std::rotate(words.begin() + 1, address, address + 1 + has_offset);
      if (!has_offset) words.insert(words.begin() + 2, "0");
      if (verb == "red") words.insert(words.begin() + 3, "_");
    } else if (text.find('+') != text.npos) {
      throw Error("an offset in " + name);
    }
    instruction(words);
  }

  // By shuffles, which serve only a whole warp.
  void reduce(const std::string& operation, const Words& words) {
    const std::string &result = words[1], &members = words[3];
    instruction({"mov.b32", result, words[2]});
    for (unsigned by = kLanes / 2; by > 0; by /= 2) {
      instruction({"shfl.sync.bfly.b32", "%other", "_", result, std::to_string(by), "31", members});
      instruction({operation, result, result, "%other"});
    }
  }

  void call(Words words) {
    const auto name = std::find_if(words.begin() + 1, words.end(), [&](const std::string& word) {
      return source_.functions.count(word);
    });
    // Such as __assertfail, which most kernels never reach.
    if (name == words.end()) return instruction({"trap"});
    const Function& function = source_.functions.at(*name);
    words.erase(name);
    Scope parameters;
    for (unsigned i = 1; i < words.size(); ++i) {
      parameters.names[function.parameters.at(i - 1).name] = operand(words[i]);
    }
    body(function, parameters);
  }

  void branch_by_table(const std::string& index, const Words& table) {
    for (unsigned i = 1; i < table.size(); ++i) {
      instruction({"setp.eq.u32", "_", index, std::to_string(i - 1)});
      guarded("@_ bra " + table[i]);
    }
  }

  // Joining registers, or splitting one.
  void move_parts(const Words& words, bool joins) {
    const unsigned parts = words.size() - 2, bits = 8 * bytes_of(words[0].substr(4)) / parts;
    for (unsigned i = 0; i < parts; ++i) {
      const std::string at = std::to_string(i * bits);
      instruction(joins
                      ? Words{"bfi.b64", words[1], words[2 + i], words[1], at, std::to_string(bits)}
                      : Words{"shr.b64", words[1 + i], words.back(), at});
    }
  }

  void instruction(const Words& words) {
    Instruction made = classified(words[0]);
    if (words.size() > 7) throw Error("too many operands of " + made.name);
    for (unsigned i = 1; i < words.size() && made.kind != Kind::branch; ++i) {
      made.operands[i - 1] = operand(words[i]);
    }
    if (made.kind == Kind::branch) scopes_.back().branches[kernel.code.size()] = words[1];
    kernel.code.push_back(made);
  }

  Instruction classified(std::string name) const {
    static const std::map<std::string, Kind> kinds = {
        {"ld", Kind::load},     {"st", Kind::store},        {"atom", Kind::atomic},
        {"red", Kind::atomic},  {"shfl", Kind::shuffle},    {"vote", Kind::vote},
        {"bar", Kind::barrier}, {"barrier", Kind::barrier}, {"bra", Kind::branch},
        {"exit", Kind::exit},   {"trap", Kind::trap}};
    const Words parts = split(name, ".");
    Instruction made = {name, kinds.count(parts[0]) ? kinds.at(parts[0]) : Kind::compute};
    bool known = !made.has(".arrive") && !(made.kind == Kind::vote && made.has(".uni"));
    if (made.kind >= Kind::load && made.kind <= Kind::atomic) {
      made.bytes = bytes_of(parts.back()), made.is_signed = parts.back()[0] == 's';
      made.items = made.has(".v4") ? 4 : made.has(".v2") ? 2 : 1;
      made.read_only = made.has(".nc");
      for (const char* space : {".shared", ".param", ".local", ".const"}) {
        made.in_variable |= made.has(space);
      }
      known = made.bytes > 0 && made.bytes <= sizeof(Word);
      name = made.has(".exch") ? "mov.b64" : parts[parts.size() - 2] + "." + parts.back();
    }
    if (made.kind == Kind::compute || made.kind == Kind::atomic) {
      known &= (made.operation = set_(name)) != nullptr;
    }
    if (!known) throw Error("unknown instruction " + made.name);
    return made;
  }

  const Source& source_;
  InstructionSet set_;
  Contents& globals_;
  std::vector<Scope> scopes_;
  std::map<std::string, int> outer_;
  std::map<std::string, Words> tables_;
  std::string label_;  // the last one
};

// Reads each kernel when it is first asked for.
class Module {
 public:
  using Named = std::pair<const std::string, Kernel>;

  Module(std::string_view text, InstructionSet set) : source_(text), set_(set) {}

  // Return null if there is none with this name.
  Named* kernel(const std::string& name) {
    const auto found = source_.functions.find(name);
    if (found == source_.functions.end() || !found->second.is_kernel) return nullptr;
    if (kernels_.count(name) == 0) {
      kernels_.emplace(name, Parser(source_, found->second, set_, globals_).kernel);
    }
    return &*kernels_.find(name);
  }

 private:
  Source source_;
  InstructionSet set_;
  Parser::Contents globals_;
  std::map<std::string, Kernel> kernels_;
};

}  // namespace ptx
