// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Terms} from "../libraries/JobTerms.sol";
import {RoundRecord} from "../libraries/RoundRecords.sol";
import {Market} from "../Market.sol";
import {StakeVault} from "../StakeVault.sol";
import {Fixture} from "./Fixture.sol";
import {Assertions} from "./Vm.sol";

/// @notice Plays random actions of all parties, and keeps its own books. An action that is refused just reverts.
contract Handler is Fixture {
    struct JobBooks {
        uint256 paid;
        uint256 fees;
        uint256 refund;
        uint256[2] stageSteps;
    }

    /// @notice How often each state was reached.
    mapping(string state => uint256) public reached;

    address[] private _accounts;
    address[] private _workers;
    bytes32[] private _jobIds;
    mapping(bytes32 job => JobBooks) private _books;
    Market.Lease[] private _leases;
    uint256 private _stakeIn;
    uint256 private _stakeOut;
    uint256 private _seized;
    uint256 private _rewards;
    uint256 private _seed;
    uint40 private _time;

    function setUp() public override {
        super.setUp();
        _time = START;
        _jobIds.push(jobId);
        _accounts = [SUBMITTER, COORDINATOR, WORKER, RIVAL];
        for (uint256 i = 0; i < 3; ++i) _accounts.push(verifiers[i]);
        join(verifiers[0]);
        // The submitter and a verifier also work, so that roles overlap.
        _workers = [WORKER, RIVAL, SUBMITTER, verifiers[0]];
        _stakeIn = 4 * BONDED;
    }

    function act(uint256 seed) external {
        _seed = uint256(keccak256(abi.encode(seed, _time)));
        _time += uint40(_draw(10) == 0 ? _draw(2 * SLASHABLE) : _draw(100));
        vm.warp(_time);
        jobId = _jobIds[_drawRecent(_jobIds.length, 2)];
        uint256 choice = _draw(100);
        if (choice < 9) _post();
        else if (choice < 19) _accept();
        else if (choice < 44) _claim();
        else if (choice < 66) _record();
        else if (choice < 74) _leave();
        else if (choice < 80) _slash();
        else if (choice < 82) _replaceVerifiers();
        else if (choice < 85) _close();
        else if (choice < 90) _refund(_jobIds[_draw(_jobIds.length)]);
        else _moveStake();
    }

    /// @notice Ends everything without any signature, and withdraws. Only the burnt stake may remain.
    function windDown() external {
        _time += DURATION + GRACE;
        vm.warp(_time);
        bytes32[] memory jobIds = market.listJobs(0, type(uint256).max);
        for (uint256 i = 0; i < jobIds.length; ++i) _refund(jobIds[i]);
        for (uint256 i = 0; i < _accounts.length; ++i) {
            uint128 stake = getAccount(_accounts[i]).stake;
            if (stake > 0) _unbond(_accounts[i], stake);
        }
        _time += SLASHABLE;
        vm.warp(_time);
        for (uint256 i = 0; i < _accounts.length; ++i) {
            if (balanceOf(_accounts[i]) + getAccount(_accounts[i]).unbonding > 0) _withdraw(_accounts[i]);
        }
        assertEq(token.balanceOf(address(vault)), vault.burnt(), "what remains in the vault");
        assertEq(_stakeIn, _stakeOut + _seized, "stake in = stake out + seized");
        checkBooks();
    }

    function checkBooks() public view {
        uint256 stakes = 0;
        uint256 balances = 0;
        for (uint256 i = 0; i < _accounts.length; ++i) {
            (StakeVault.Account memory account, uint128 reserved) = vault.getAccount(_accounts[i]);
            stakes += account.stake + account.unbonding;
            balances += account.balance;
            assertEq(reserved, _expectedReservation(_accounts[i]), "reserved stake = held slots");
        }
        assertEq(_stakeIn, _stakeOut + _seized + stakes, "stake in = stake out + seized + stake held");
        assertEq(_seized, _rewards + vault.burnt(), "seized = rewards + burnt");
        assertEq(
            token.balanceOf(address(vault)),
            stakes + balances + vault.escrow() + vault.burnt(),
            "the vault's money"
        );
        assertEq(reached["claim without stake"], 0, "claims without stake");
        uint256 unspent = 0;
        for (uint256 i = 0; i < _jobIds.length; ++i) unspent += _checkJob(_jobIds[i]);
        assertEq(vault.escrow(), unspent, "escrow = unspent budgets");
    }

    function _post() private {
        Terms memory terms = defaultTerms();
        terms.stages = uint16(1 + _draw(2));
        terms.steps = uint32(1 + _draw(40));
        terms.deadline = uint40(_time + 1 + _draw(4 * SLASHABLE));
        terms.openingPrice = uint96(_draw(HIGHEST_PRICE));
        terms.verifierPrice = uint96(_draw(500));
        terms.stake = MIN_STAKE;
        terms.deposit = uint96(MIN_DEPOSIT + _draw(MIN_DEPOSIT));
        terms.startFee = uint96(_draw(500));
        terms.storageFee = uint96(_draw(500));
        jobId = offer(terms);
        _jobIds.push(jobId);
        if (_draw(3) != 0) _accept();
    }

    function _accept() private {
        _closeAndBook(emptyRecord());
    }

    function _claim() private {
        address worker = _workers[_draw(_workers.length)];
        // A banned worker comes back with a new account.
        if (vault.bannedAt(worker) != 0) worker = _addWorker();
        address sender = _draw(2) == 0 ? worker : HOT_KEY;
        setHotKey(worker, HOT_KEY, uint128(_draw(BONDED)));
        uint16 slot = uint16(_draw(4));
        vm.prank(sender);
        market.claimSlot(jobId, slot, worker);
        (StakeVault.Account memory account, uint128 reserved) = vault.getAccount(worker);
        if (reserved > account.stake) ++reached["claim without stake"];
        _leases.push(getSlot(slot).newest);
        if (getSlot(slot).newest.id.lease > 1) ++reached["slot claimed again"];
    }

    function _addWorker() private returns (address worker) {
        worker = address(uint160(0x6000 + _workers.length));
        join(worker);
        _stakeIn += BONDED;
        _workers.push(worker);
        _accounts.push(worker);
    }

    function _record() private {
        Market.Lease memory lease = _drawLease();
        (Market.Job memory job, Terms memory terms, ) = market.getJob(jobId);
        uint256 stage = lease.id.slot % terms.stages;
        uint32 steps = _draw(6) == 0 ? job.stepsLeft[stage] : uint32(_draw(12));
        RoundRecord memory record = payRecord(lease.id, steps);
        if (_draw(3) == 0) record.dropped = dropRecord(lease.id).dropped;
        if (_draw(2) == 0) record.faulty = record.dropped;
        record.last = _draw(12) == 0;

        uint256 due = 0;
        if (record.dropped.length > 0 && !lease.dropped) {
            bool isPaid = lease.earned + lease.price * steps > 0;
            if (record.faulty.length > 0 || !isPaid) due = _cap(lease.worker, terms.deposit);
            else ++reached["deposit kept"];
        }
        _closeAndBook(record);
        _seized += due;
        if (due > 0) ++reached["deposit burnt"];
        _books[jobId].stageSteps[stage] += steps;

        ++reached["record"];
        if (record.last) ++reached["last record"];
        if (record.dropped.length > 0) ++reached["drop"];
        if (_time >= job.closesAt) ++reached["record in the grace period"];
        if (_time >= lease.endsAt) ++reached["pay after the end of a lease"];
        if (lease.slashed) ++reached["pay after a slash"];
        if (steps == job.stepsLeft[stage]) ++reached["all steps of a stage paid"];
    }

    function _closeAndBook(RoundRecord memory record) private {
        uint256 balancesBefore = _sumBalances();
        uint256 feesBefore = balanceOf(COORDINATOR);
        (, Terms memory terms, ) = market.getJob(jobId);
        market.closeRound(record, signByAll(terms.verifiers, market.recordDigest(record)));
        uint256 fee = balanceOf(COORDINATOR) - feesBefore;
        _books[jobId].fees += fee;
        _books[jobId].paid += _sumBalances() - balancesBefore - fee;
    }

    function _leave() private {
        Market.Lease memory lease = _drawLease();
        leaveSlot(lease.worker, lease.id);
    }

    function _slash() private {
        Market.Lease memory lease = _drawLease();
        (, Terms memory terms, ) = market.getJob(jobId);
        (StakeVault.Account memory account, uint128 reserved) = vault.getAccount(lease.worker);
        if (account.stake > reserved && _draw(2) == 0) _unbond(lease.worker, account.stake - reserved);
        uint256 due = _cap(lease.worker, terms.stake / 2);
        uint256 balancesBefore = _sumBalances();
        uint256 unbondingBefore = getAccount(lease.worker).unbonding;
        sendSlash(encodeSlash(makeReport(terms.verifiers[_draw(3)], lease.id), only(verifiers[_draw(3)])));
        _seized += due;
        _rewards += _sumBalances() - balancesBefore;
        ++reached["slash"];
        if (getAccount(lease.worker).unbonding < unbondingBefore) ++reached["slash of unbonding stake"];
    }

    /// @dev Later jobs get new verifiers. Earlier ones go on with two, or end.
    function _replaceVerifiers() private {
        remove(verifiers[0]);
        if (_draw(2) == 0) remove(verifiers[2]);
        verifiers = admit(makeSigners(1000 + 3 * _accounts.length, 3));
        for (uint256 i = 0; i < 3; ++i) _accounts.push(verifiers[i]);
        if (getJob().lacksVerifiers) ++reached["job ended by a removal"];
    }

    function _close() private {
        uint256 balanceBefore = balanceOf(SUBMITTER);
        closeJob();
        _books[jobId].refund += balanceOf(SUBMITTER) - balanceBefore;
        ++reached["job closed early"];
    }

    function _refund(bytes32 job) private {
        uint256 balanceBefore = balanceOf(SUBMITTER);
        market.refundJob(job);
        _books[job].refund += balanceOf(SUBMITTER) - balanceBefore;
        if (_books[job].paid > 0) ++reached["refund after pay"];
    }

    function _moveStake() private {
        address account = _draw(2) == 0 ? _workers[_draw(_workers.length)] : _drawLease().worker;
        uint256 choice = _draw(4);
        if (choice < 2) {
            uint128 amount = uint128(_draw(BONDED));
            vm.prank(account);
            vault.deposit(amount);
            _stakeIn += amount;
        } else if (choice == 2) {
            (StakeVault.Account memory before, uint128 reserved) = vault.getAccount(account);
            _unbond(account, before.stake - reserved);
        } else {
            _withdraw(account);
        }
    }

    function _unbond(address account, uint128 amount) private {
        StakeVault.Account memory before = getAccount(account);
        unbond(account, amount);
        if (_time >= before.unbondingEndsAt) _stakeOut += before.unbonding;
    }

    function _withdraw(address account) private {
        StakeVault.Account memory before = getAccount(account);
        withdraw(account);
        if (_time >= before.unbondingEndsAt) _stakeOut += before.unbonding;
    }

    function _cap(address account, uint256 amount) private view returns (uint256) {
        uint256 held = getAccount(account).stake + getAccount(account).unbonding;
        return amount < held ? amount : held;
    }

    /// @dev Also makes the lease's job the present one.
    function _drawLease() private returns (Market.Lease memory) {
        Market.Lease memory claimed = _leases[_drawRecent(_leases.length, 3)];
        jobId = claimed.job;
        return market.getLease(jobId, claimed.id);
    }

    function _drawRecent(uint256 length, uint256 window) private returns (uint256) {
        return length - 1 - _draw(length < window ? length : window);
    }

    function _draw(uint256 bound) private returns (uint256) {
        _seed = uint256(keccak256(abi.encode(_seed)));
        return _seed % bound;
    }

    function _checkJob(bytes32 id) private view returns (uint256 unspent) {
        (Market.Job memory job, Terms memory terms, ) = market.getJob(id);
        JobBooks memory books = _books[id];
        unspent = job.budget - books.paid - books.fees - books.refund;
        if (job.refunded) assertEq(unspent, 0, "budget = paid + fees + refund");
        assertEq(job.paid, books.paid, "paid");
        assertTrue(job.closesAt <= terms.deadline, "closes by the deadline");
        assertTrue(books.stageSteps[0] <= terms.steps && books.stageSteps[1] <= terms.steps, "steps of a stage");
    }

    function _expectedReservation(address account) private view returns (uint256 total) {
        for (uint256 i = 0; i < _leases.length; ++i) {
            if (_leases[i].worker != account) continue;
            if (market.getLease(_leases[i].job, _leases[i].id).endsAt <= block.timestamp) continue;
            (, Terms memory terms, ) = market.getJob(_leases[i].job);
            total += terms.stake;
        }
    }

    function _sumBalances() private view returns (uint256 total) {
        for (uint256 i = 0; i < _accounts.length; ++i) total += balanceOf(_accounts[i]);
    }
}

contract InvariantsTest is Assertions {
    struct FuzzSelector {
        address addr;
        bytes4[] selectors;
    }

    Handler private _handler;

    function setUp() public {
        _handler = new Handler();
        _handler.setUp();
    }

    function targetContracts() public view returns (address[] memory targets) {
        targets = new address[](1);
        targets[0] = address(_handler);
    }

    function targetSelectors() public view returns (FuzzSelector[] memory targets) {
        targets = new FuzzSelector[](1);
        targets[0] = FuzzSelector(address(_handler), new bytes4[](1));
        targets[0].selectors[0] = Handler.act.selector;
    }

    function invariant_TheBooksBalance() public view {
        _handler.checkBooks();
    }

    /// @dev Hardhat calls this at the end of each random history. No state is without a way out.
    function afterInvariant() public {
        _handler.windDown();
    }

    function test_RandomHistoriesReachTheDeepStates() public {
        for (uint256 seed = 0; seed < 1100; ++seed) {
            try _handler.act(seed) {} catch {}
        }
        string[15] memory states = [
            "slot claimed again",
            "record",
            "last record",
            "drop",
            "record in the grace period",
            "pay after the end of a lease",
            "pay after a slash",
            "all steps of a stage paid",
            "deposit burnt",
            "deposit kept",
            "slash",
            "slash of unbonding stake",
            "job ended by a removal",
            "job closed early",
            "refund after pay"
        ];
        for (uint256 i = 0; i < states.length; ++i) {
            vm.snapshotValue("reached", states[i], _handler.reached(states[i]));
            assertTrue(_handler.reached(states[i]) > 0, states[i]);
        }
        _handler.checkBooks();
        _handler.windDown();
    }
}
